"""A dialogue of ten turns. The agent is killed in the middle, and a new process goes on.

    python examples/conversation.py [MODEL]

MODEL is a folder or a name that transformers knows. The answers are compared with those of one
process that keeps its cache in its own memory.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache

import host_driver
from host_driver.emulated import EmulatedAgent, EmulatedOptions

QUESTIONS = (
    "My name is Ada, and I keep bees in Lisbon.",
    "What do bees eat?",
    "How many live in one hive?",
    "When is honey harvested?",
    "Name one enemy of bees.",
    "What is my name?",
    "Which animals do I keep?",
    "In which city do I live?",
    "Give me one tip for the winter.",
    "Say goodbye.",
)


def rows_of(cache: DynamicCache, start: int) -> np.ndarray:
    """The keys and values from a position on, as [token, layer, 2, head, element]."""
    layers = [
        torch.stack((each.keys[0, :, start:], each.values[0, :, start:])) for each in cache.layers
    ]
    return torch.stack(layers).permute(3, 0, 1, 2, 4).contiguous().numpy()


def cache_of(rows: np.ndarray, config) -> DynamicCache:
    """Undo ``rows_of``."""
    cache, shape = DynamicCache(), (config.num_hidden_layers, 2, config.num_key_value_heads, -1)
    if len(rows):
        by_layer = (
            torch.from_numpy(rows.view(np.float32)).unflatten(1, shape).permute(1, 2, 3, 0, 4)
        )
        for layer, (keys, values) in enumerate(by_layer):
            cache.update(keys[None].contiguous(), values[None].contiguous(), layer)
    return cache


@torch.no_grad()
def answer(model, tokenizer, cache: DynamicCache, question: str) -> list[int]:
    """Extend the cache by a question and its greedy answer, and return the tokens of both."""
    text = f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"
    tokens = new = tokenizer.encode(text, add_special_tokens=False)
    for _ in range(24):
        new = [int(model(torch.tensor([new]), cache=cache).logits[0, -1].argmax())]
        if new == [tokenizer.eos_token_id]:
            break
        tokens = tokens + new
    else:
        tokens = tokens[:-1]
    end = tokenizer.encode("<|im_end|>\n", add_special_tokens=False)
    model(torch.tensor([end]), cache=cache)
    return tokens + end


def talk(name: str, questions: tuple[str, ...], target: str = "") -> list[int]:
    """One process. Return all tokens of the dialogue so far."""
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    if not target:
        cache = DynamicCache()
        return [token for each in questions for token in answer(model, tokenizer, cache, each)]
    namespace = host_driver.Namespace(name="example", model=name, kv_dtype="float32")
    with host_driver.connect_sync(target, namespace=namespace) as dpu:
        chat = dpu.conversation("ada")
        chat.hold(ttl_s=600)
        tokens, rows = chat.read()
        print(f"A new process reads {len(tokens)} tokens of version {chat.version}.", flush=True)
        cache = cache_of(rows, model.config)
        for question in questions:
            new = answer(model, tokenizer, cache, question)
            chat.append(new, rows_of(cache, chat.length))
            said = tokenizer.decode(new, skip_special_tokens=True).partition("assistant\n")[2]
            print(f"{chat.commit():2}. {question} {said.strip()!r}", flush=True)
        return chat.read().tokens.tolist()


def in_new_process(*arguments) -> list[int]:
    """Run ``talk`` in a process that knows nothing of the earlier turns."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(talk, *arguments).result()


def main() -> None:
    """Run both halves, each with an agent of its own on the same files."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", nargs="?", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    name = parser.parse_args().model
    with tempfile.TemporaryDirectory() as files:
        options = EmulatedOptions(capacity=1 << 30, nvme=files, nvme_capacity=256 << 20)
        for questions in QUESTIONS[:5], QUESTIONS[5:]:
            with closing(EmulatedAgent(options)) as agent:
                tokens = in_new_process(name, questions, agent.control)
                agent.kill()
            print("The agent is killed.", flush=True)
    if tokens != in_new_process(name, QUESTIONS):
        sys.exit("The tokens differ from those of an unbroken dialogue.")
    print(f"All {len(tokens)} tokens equal those of an unbroken dialogue.")


if __name__ == "__main__":
    main()
