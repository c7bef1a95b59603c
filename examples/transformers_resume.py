"""A process answers a question about a long text, and another one goes on without reading it again.

    python examples/transformers_resume.py MODEL [--target host:port]

MODEL is a folder or a name that transformers knows. Without a target it starts an agent on an
emulated NIC, with room for 256 blocks of 4 MiB.
"""

from __future__ import annotations

import argparse
import multiprocessing
import time

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from host_driver.emulated import EmulatedAgent, EmulatedOptions
from host_driver.integrations.transformers import PromptCache

STORY = "".join(f"On day {day} the river rose by {day * 7 % 13} feet. " for day in range(1, 41))
QUESTIONS = ("On which day did it rise most?", "And on which day least?")


def answer(question: str, name: str, target: str) -> None:
    """One process, from its start to its end."""
    tokenizer, model = (
        each.from_pretrained(name) for each in (AutoTokenizer, AutoModelForCausalLM)
    )
    text = STORY + question
    if tokenizer.chat_template:
        said = [{"role": "user", "content": text}]
        text = tokenizer.apply_chat_template(said, tokenize=False, add_generation_prompt=True)
    prompt = tokenizer(text, return_tensors="pt")
    with PromptCache(target, model) as prompts, torch.no_grad():
        begun = time.perf_counter()
        cache, loaded = prompts.load(prompt.input_ids)
        model(prompt.input_ids[:, loaded:], cache=cache)
        first_token_s = time.perf_counter() - begun
        cache.crop(-1)  # generate wants to compute the last token itself
        tokens = model.generate(**prompt, cache=cache, max_new_tokens=16, do_sample=False)
        stored = prompts.save(cache, tokens)
    said = tokenizer.decode(tokens[0, prompt.input_ids.shape[1] :])
    print(
        f"{question}\n  {loaded} of {prompt.input_ids.shape[1]} tokens from the agent, the first "
        f"new one after {first_token_s * 1000:.0f} ms: {said!r}; {stored} are stored now",
        flush=True,
    )


def main() -> None:
    """Run one process after the other."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model")
    parser.add_argument("--target", help="an agent that runs already")
    options = parser.parse_args()
    agent, target = None, options.target
    if target is None:
        agent = EmulatedAgent(EmulatedOptions(capacity=1 << 30))
        target = agent.control
    for question in QUESTIONS:
        process = multiprocessing.get_context("spawn").Process(
            target=answer, args=(question, options.model, target)
        )
        process.start()
        process.join()
    if agent is not None:
        agent.close()


if __name__ == "__main__":
    main()
