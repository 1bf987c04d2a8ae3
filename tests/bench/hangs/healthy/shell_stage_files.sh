# run: --gpus 1 -- bash PROGRAM; stuck: none
# A loop copies many small files to the node's scratch directory, one short process for each.
echo "staging the data"
head -c 20000 /dev/urandom >sample.jpg
while ((SECONDS < BENCH_QUIET_SECONDS)); do
  cp sample.jpg "$AZ_BATCHAI_JOB_TEMP/$((++count)).jpg"
  sleep 0.2
done
echo "staged $count files"
