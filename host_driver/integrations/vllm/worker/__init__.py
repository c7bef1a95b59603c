"""The connector in vLLM's workers: it moves blocks between the device and the agent."""
