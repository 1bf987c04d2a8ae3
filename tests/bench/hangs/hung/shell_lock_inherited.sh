# run: --gpus 1 -- bash PROGRAM; stuck: flock
# A daemon inherits the lock of the first stage, so the second stage never gets it.
echo "stage 1: starting the cache"
flock cache.lock sh -c 'sleep infinity &'
sleep 2
echo "stage 2: filling the cache"
: >"$BENCH_MARK"
flock cache.lock echo "filled"
