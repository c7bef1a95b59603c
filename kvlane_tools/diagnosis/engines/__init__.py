"""The test of an mlx5 card's engines: AES-XTS and signatures, compared with software."""
