"""A BlueField's engines: memory keys that rearrange, sign and encrypt bytes on their way."""
