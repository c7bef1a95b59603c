"""The emulated devices that programs see, through either drop-in: ``ibverbs`` or ``pyverbs``."""
