"""Uses srun from an interactive shell under a pseudo-terminal."""

import fcntl
import os
import pty
import re
import select
import struct
import sys
import termios

child, terminal = pty.fork()
if child == 0:
    os.execvpe("sh", ["sh", "-i"], {**os.environ, "TERM": "vt100"})
seen = b""


def resize(rows, columns):
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))


def say(text, answer):
    global seen
    os.write(terminal, text.encode())
    while not (found := re.search(answer.encode(), seen)):
        if not select.select([terminal], [], [], 60)[0]:
            sys.exit(f"no {answer!r} after {text!r} in {seen!r}")
        seen += os.read(terminal, 4096)
    seen = seen[found.end():]


resize(31, 97)
mode = termios.tcgetattr(terminal)
say("srun --pty sh -c 'echo $TERM $(stty size); exec sh -i'; echo status $?\n", "vt100 31 97")
assert not termios.tcgetattr(terminal)[3] & termios.ICANON, "the terminal is not in raw mode"
resize(40, 120)
say("until [ \"$(stty size)\" = '40 120' ]; do sleep 0.05; done; echo resized $SLURM_PROCID\n", "resized 0")
say("sh -c 'echo sleeps $SLURM_PROCID; exec sleep 300'\n", "sleeps 0")
say("\x03", r"\^C")
say("exit 3\n", "status 3")
assert termios.tcgetattr(terminal) == mode, "the terminal was not restored"

# In the background, srun may not read the terminal. That must not stop it.
say("srun sh -c 'sleep 0.3; echo background $SLURM_PROCID' & wait $!; echo status $?\n", "(?s)background 0.*status 0")
os.close(terminal)
