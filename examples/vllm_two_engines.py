"""Two vLLM engines share one agent: the second reuses the first one's KV cache.

    python examples/vllm_two_engines.py MODEL [--target host:port]

MODEL is a folder or a name that vLLM knows. Without a target it starts an agent on an emulated NIC,
with room for 256 blocks of 4 MiB; with more layers or heads than those of Llama 3 8B it takes more.
On a processor set VLLM_CPU_KVCACHE_SPACE=1 (GiB). docs/engines.md has the same for a server.
"""

from __future__ import annotations

import argparse
import multiprocessing
import time

from vllm import LLM, SamplingParams

from host_driver.emulated import EmulatedAgent, EmulatedOptions

STORY = "".join(f"On day {day} the river rose by {day * 7 % 13} feet. " for day in range(1, 41))


def run_engine(name: str, model: str, target: str) -> None:
    """One engine, from its start to its end."""
    engine = LLM(
        model,
        block_size=32,
        enforce_eager=True,
        kv_transfer_config={
            "kv_connector": "KvlaneConnector",
            "kv_connector_module_path": "host_driver.integrations.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {"target": target},
        },
    )
    question, tokenizer = STORY + "On which day did it rise most?", engine.get_tokenizer()
    if tokenizer.chat_template:
        said = [{"role": "user", "content": question}]
        question = tokenizer.apply_chat_template(said, tokenize=False, add_generation_prompt=True)
    begun = time.perf_counter()
    (output,) = engine.generate(question, SamplingParams(temperature=0, max_tokens=16))
    print(
        f"{name}: {len(output.prompt_token_ids)} tokens of prompt, {output.num_cached_tokens} of "
        f"them from the agent, {time.perf_counter() - begun:.3f} s, {output.outputs[0].text!r}",
        flush=True,
    )


def main() -> None:
    """Run one engine after the other."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model")
    parser.add_argument("--target", help="an agent that runs already")
    options = parser.parse_args()
    agent = None
    target = options.target
    if target is None:
        agent = EmulatedAgent(EmulatedOptions(capacity=1 << 30))
        target = agent.control
    for name in ("first engine", "second engine"):
        process = multiprocessing.get_context("spawn").Process(
            target=run_engine, args=(name, options.model, target)
        )
        process.start()
        process.join()
    if agent is not None:
        agent.close()


if __name__ == "__main__":
    main()
