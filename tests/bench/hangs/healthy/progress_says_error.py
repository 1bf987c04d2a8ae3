# run: --gpus 1 -- python PROGRAM; stuck: none
"""Every progress line contains words such as error, timeout and retry."""

import time

from scenario import lasting

for trial in lasting():
    print(f"WARNING trial {trial}: reconstruction error {1 / (trial + 2):.5f}, failed 0, timeout 0, retry 0")
    time.sleep(1.5)
