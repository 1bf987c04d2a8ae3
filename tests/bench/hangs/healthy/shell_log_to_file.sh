# run: --gpus 1 -- bash PROGRAM; stuck: none
# A wrapper starts two trainers in the background, redirects their output to files, and waits.
cat >train.py <<'END'
import time
from scenario import lasting

for step in lasting():
    print(f"step {step} loss {1 / (step + 1):.3f}")
    time.sleep(0.5)
END
for seed in 1 2; do
  python train.py >"seed-$seed.log" 2>&1 &
done
echo "started 2 runs"
wait
