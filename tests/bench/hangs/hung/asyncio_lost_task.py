# run: --gpus 1 -- python PROGRAM; stuck: the event loop
"""A consumer task dies without task_done, so join never returns, while another task polls the queue's size."""

import asyncio

from scenario import hangs_now


async def consume(prompts):
    while True:
        prompt = await prompts.get()
        await asyncio.sleep(0.2)
        if prompt == 14:
            hangs_now()
            raise KeyError("choices")
        print(f"generated {prompt + 1}/100")
        prompts.task_done()


async def report(prompts):
    while True:
        await asyncio.sleep(4)
        print(f"Running: 0 reqs, Pending: {prompts.qsize()} reqs, throughput: 0.0 tokens/s")


async def main():
    prompts = asyncio.Queue()
    for prompt in range(100):
        prompts.put_nowait(prompt)
    tasks = [asyncio.create_task(consume(prompts)), asyncio.create_task(report(prompts))]
    await prompts.join()
    for task in tasks:
        task.cancel()


asyncio.run(main())
