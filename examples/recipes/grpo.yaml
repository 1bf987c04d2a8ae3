# A GRPO trainer on a GPU, and its reward server on a CPU:
#   trainyard job create rl -f grpo.yaml --context . --venv $VIRTUAL_ENV
jobs:
  - name: trainer
    gpus: 1
    # Remove this variable to use a model from the Hub.
    env: {HF_HUB_OFFLINE: 1}
    command: REWARD_URL=http://$TRAINYARD_HOSTS_REWARD:$TRAINYARD_PORT_REWARD python train_grpo.py

  - name: reward
    service: true
    gpus: 0
    cpus: 1
    command: python reward_server.py $TRAINYARD_HOSTS_REWARD $TRAINYARD_PORT_REWARD
