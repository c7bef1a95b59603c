"""``gains``: the claims made for a tier of KV cache, each measured or modelled."""
