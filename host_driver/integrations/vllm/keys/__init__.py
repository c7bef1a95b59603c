"""What a block's key names: the model, its weights, and the settings that change the KV."""
