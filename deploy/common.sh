# Functions of deploy/quickstart and tests/run. Both compile through this file, so that either reuses the other's build.
# shellcheck shell=bash

fail() { echo "${0#./}: $*" >&2; exit 1; }

# Prints the comment at the top of the script, whose path is relative to the checkout.
usage() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$1"; }

# Checks the toolchain, and sets the variables that decide whether Cargo can reuse a build.
prepare_cargo() {
  local needed found
  needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
  found=$(cargo --version 2>/dev/null | cut -d ' ' -f 2) || true
  [ -n "$found" ] || fail "Rust was not found; install it from https://rustup.rs, and open a new shell"
  printf '%s\n' "$needed" "$found" | sort -CV || fail "Rust $found is older than $needed; run 'rustup update', or see https://rustup.rs"
  # Incremental compilation makes the first build slower, and much larger.
  export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
  # clippy-driver compiles and lints in one pass, and Cargo keeps the warnings for `tests/run lint`. No lint may stop the build.
  if clippy-driver --version >/dev/null 2>&1; then
    export RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=--cap-lints=warn
  fi
}

# lock_host --shared|--exclusive: holds the lock that all users' test runs on this host take, until descriptor 9 is closed.
lock_host() {
  local file=${TEST_LOCK_FILE:-/tmp/trainyard-tests.lock}
  [ -e "$file" ] || (umask 022 && : >>"$file")
  exec 9<"$file" || fail "cannot read $file; remove it"
  flock --nonblock "$1" 9 && return
  echo "waiting for another test run on this host, which holds $file" >&2
  flock "$1" 9 || exit
}

# Prints the packages of a C compiler, unless there is one.
compiler_packages() { cc -E - <<<'#include <stdio.h>' >/dev/null 2>&1 || echo gcc libc6-dev; }

# Cargo enables the library features that tests need only if it builds a test, and would compile most crates again for them. So this
# includes the smallest one.
build_programs() {
  cargo build --locked --bin=trainyard{,-scheduler,-agent,-sampler,-slurm} --test history
}

# build_during BUILD COMMAND...: runs the function BUILD and the command at the same time, and stops if the command fails. The build's
# output appears after the command's, so that it hides no password prompt.
build_during() (
  log=$(mktemp)
  # The build gets a process group, so that its compilers can be stopped with it.
  set -m
  "$1" </dev/null >"$log" 2>&1 &
  build=$!
  set +m
  trap 'kill -- "-$build" 2>/dev/null || true; rm -f "$log"' EXIT
  trap 'exit 130' HUP INT TERM
  "${@:2}" || exit
  tail -n +1 -s 0.1 -f --pid="$build" "$log" &
  wait $!
  wait "$build"
)

# ports_are_free BASE: whether three schedulers of `trainyard dev --port BASE` can listen.
ports_are_free() {
  ! grep -qsE "^ *[0-9]+: [0-9A-F]+:($(printf '%04X|%04X|%04X' $(($1 + 1)) $(($1 + 2)) $(($1 + 3)))) [0-9A-F:]+ 0A " /proc/net/tcp{,6}
}

# free_ports BASE: prints the first such base from this one on.
free_ports() {
  local base=$1
  until ports_are_free "$base"; do base=$((base + 10)); done
  echo "$base"
}

# Jobs would outlive their agents, so their workspace is deleted first.
stop_site() {
  [ -z "${TRAINYARD_CONFIG:-}" ] || timeout 30 trainyard workspace delete -y -n "$workspace" >/dev/null 2>&1 || true
  kill "$dev" 2>/dev/null && wait "$dev" || true
  rm -rf "$site"
}

# start_site DIRECTORY BASE-PORT WORKSPACE: starts three schedulers and two agents on loopback, and sets `dev` to the PID of their
# parent. When the script exits, they and the workspace's jobs stop, and the directory is removed.
start_site() {
  # The caller's variables could name a real site.
  unset "${!TRAINYARD_@}"
  site=$1 workspace=$3
  trap stop_site EXIT
  trap 'exit 130' HUP INT TERM
  : >"$site/dev.log"
  # In its own session, so that Ctrl-C does not stop it before the jobs.
  TRAINYARD_AGENT_PATH=$site/bin:/usr/local/bin:/usr/bin:/bin \
    setsid trainyard dev --schedulers 3 --nodes 2 --gpus 4 --data "$site/group" --port "$2" >>"$site/dev.log" 2>&1 &
  dev=$!
  until grep -q '^ready' "$site/dev.log"; do
    kill -0 "$dev" 2>/dev/null || fail "the installation did not start: $(<"$site/dev.log")"
    sleep 0.1
  done
  export TRAINYARD_CONFIG=$site/group/clients/admin/config.toml
}

leader_id() {
  trainyard member list -o json |
    python3 -c 'import json, sys; print(*(m["id"] for m in json.load(sys.stdin) if m.get("role") == "leader"))'
}

kill_scheduler() { kill -KILL "$(<"$site/group/pids/scheduler-$1.pid")"; }
