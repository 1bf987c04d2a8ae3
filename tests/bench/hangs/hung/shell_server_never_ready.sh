# run: --gpus 1 -- bash PROGRAM; stuck: the shell
# The script polls for a server that exited at its start, and says so every few seconds.
(sleep 1; echo "server: address already in use" >&2) &
sleep 2
: >"$BENCH_MARK"
until [ -e server.ready ]; do
  echo "waiting for the server to start..."
  sleep 3
done
echo "running the evaluation"
