# run: --gpus 1 -- python PROGRAM; stuck: none
"""An event loop sends prompts to a slow model server and prints the score at the end."""

import asyncio

from scenario import lasting


async def serve(reader, writer):
    prompt = await reader.readline()
    await asyncio.sleep(1.5)
    writer.write(prompt.upper())
    writer.close()


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    print("evaluating")
    answers = []
    for number in lasting():
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(f"question {number}\n".encode())
        answers.append(await reader.read())
        writer.close()
    print(len(answers), "answers")


asyncio.run(main())
