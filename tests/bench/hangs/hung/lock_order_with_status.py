# run: --gpus 1 -- python PROGRAM; stuck: two threads
"""The learner and the actor take two locks in opposite orders, and a third thread keeps printing the last step."""

import random
import threading
import time

from scenario import hangs_now

weights_lock, buffer_lock = threading.Lock(), threading.Lock()
both_inside = threading.Barrier(2)
state = {"step": 0}


def status():
    while True:
        print(f"{time.strftime('%H:%M:%S')} step {state['step']} | cpu {random.uniform(1, 9):.1f}% | mem {random.randint(810, 830)} MB")
        time.sleep(2)


def actor():
    with buffer_lock:
        both_inside.wait()
        with weights_lock:
            pass


def learner():
    for step in range(1000):
        state["step"] = step
        with weights_lock:
            if step == 20:
                threading.Thread(target=actor).start()
                both_inside.wait()
                hangs_now()
            with buffer_lock:
                time.sleep(0.2)


threading.Thread(target=status, daemon=True).start()
learner()
