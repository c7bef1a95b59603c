"""The rows of ``kvlane bench gains`` in which vLLM runs a stand-in model at a GPU's pace."""
