"""A command's encryption and decryption, and the threads that do them."""
