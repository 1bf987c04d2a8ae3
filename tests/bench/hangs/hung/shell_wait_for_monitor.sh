# run: --gpus 1 -- bash PROGRAM; stuck: the shell
# A bare `wait` also waits for the monitor loop in the background.
while true; do
  echo "$(date +%T),$(cut -d' ' -f1 /proc/loadavg)" >>"$TRAINYARD_OUTPUT/load.csv"
  sleep 2
done &
for shard in 1 2 3 4 5 6; do
  sleep 0.5
  echo "converted shard $shard"
done
: >"$BENCH_MARK"
wait
