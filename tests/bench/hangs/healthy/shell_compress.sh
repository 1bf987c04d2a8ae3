# run: --gpus 1 -- bash PROGRAM; stuck: none
# A pipeline compresses a large input, and prints only its checksum.
echo "packing the data set"
timeout "$BENCH_QUIET_SECONDS" cat /dev/urandom | gzip | sha256sum
