# Four replicas that continue when one of them fails, and torchft's lighthouse, which tracks the live ones:
#   trainyard job create ft -f torchft.yaml --context . --venv $VIRTUAL_ENV
jobs:
  - name: replica
    replicas: 4
    restartAlone: true
    gpus: 1
    retries: 3
    env: &quiet {RUST_LOG: warn}  # By default, torchft logs several lines for each step.
    # Unlike env, this key expands the set's variables.
    environmentVariables:
      - {name: TORCHFT_LIGHTHOUSE, value: "http://$TRAINYARD_HOSTS_LIGHTHOUSE:$TRAINYARD_PORT_LIGHTHOUSE"}
    torchrunSettings:
      pythonScriptFilePath: train_torchft.py

  - name: lighthouse
    service: true
    gpus: 0
    cpus: 1
    env: *quiet
    command: torchft_lighthouse --min_replicas 2 --bind $TRAINYARD_HOSTS_LIGHTHOUSE:$TRAINYARD_PORT_LIGHTHOUSE
