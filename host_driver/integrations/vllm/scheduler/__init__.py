"""The connector in vLLM's scheduler: it looks prompts up, and plans loads and saves."""
