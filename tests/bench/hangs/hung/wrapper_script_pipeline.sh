# run: --gpus 1 -- bash PROGRAM; stuck: Python
# A wrapper pipes Python through tee, and Python waits for an answer at a prompt.
set -o pipefail
cat >train.py <<'END'
import time
from scenario import hangs_now

for step in range(12):
    print(f"step {step} loss {1 / (step + 1):.3f}")
    time.sleep(0.2)
hangs_now()
input("model.pt exists. Overwrite? [y/N] ")
END
sleep infinity | python train.py 2>&1 | tee "$TRAINYARD_OUTPUT/train.log"
