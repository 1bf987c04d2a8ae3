# shellcheck shell=bash
# Runs in a job, as the job's account, and serves one SSH connection on stdin and stdout. It opens no port.
#
#   $1  `serve`, or `check` to test the setup and print the login name
#   $2  the only public key that is accepted
set -eu
mode=$1 key=$2

fail() {
  echo "$*" >&2
  exit 1
}

sshd=$(PATH=$PATH:/usr/sbin:/usr/local/sbin command -v sshd) ||
  fail "sshd was not found in the job; install openssh-server on the node, or in the image if the job has a container"
dir=$(mktemp -d "${TMPDIR:-/tmp}/ssh.XXXXXX")
trap 'rm -rf "$dir"' EXIT
ssh-keygen -q -t ed25519 -N '' -f "$dir/host_key" </dev/null >&2
echo "$key" >"$dir/authorized_keys"

# sshd clears the environment. A session reads the job's from the parent of sshd, so that no secret is written to a file.
cat >"$dir/session" <<'END'
parent=/proc/$(<"${0%/*}/parent")
while IFS= read -r -d '' variable; do
  case $variable in TERM=* | SSH_*) ;; *) export "$variable" 2>/dev/null ;; esac
done <"$parent/environ"
cd -P "$parent/cwd" || exit
[ -z "${SSH_ORIGINAL_COMMAND-}" ] || exec /bin/bash -c "$SSH_ORIGINAL_COMMAND"
exec /bin/bash
END

cat >"$dir/config" <<END
HostKey "$dir/host_key"
AuthorizedKeysFile "${dir//%/%%}/authorized_keys"
AuthenticationMethods publickey
StrictModes no
AllowTcpForwarding local
AllowStreamLocalForwarding local
PrintMotd no
LogLevel FATAL
ForceCommand exec /bin/bash $(printf %q "$dir/session")
END
for sftp in /usr/{lib,libexec}/{openssh/,ssh/,}sftp-server; do
  if [ -x "$sftp" ]; then
    echo "Subsystem sftp $sftp" >>"$dir/config"
    break
  fi
done

uid=$(id -u) gid=$(id -g)
entry=$(getent passwd "$uid") || entry=$uid:/bin/false
name=${entry%%:*}
case ${entry##*:} in */nologin | */false) has_shell=false ;; *) has_shell=true ;; esac
tty_gid=$(getent group tty | cut -d: -f3)
pts_gid=$(grep ' /dev/pts ' /proc/mounts | tail -n 1 | sed -n 's/.*gid=\([0-9]*\).*/\1/p')
pts_gid=${pts_gid:-$gid}

# sshd starts every command with the account's login shell, and gives terminals to the group tty. If the account has no shell, or new
# terminals belong to another group, sshd gets its own copies of /etc/passwd and /etc/group.
namespace=() preload=() login=$name
if ! $has_shell || [ "${tty_gid:-$gid}" != "$pts_gid" ]; then
  # The login is a second name for the account, because systemd reports the name nobody as locked.
  login=trainyard-job
  { printf "%s:x:$uid:$gid::%s:/bin/bash\n" "$name" "${HOME:-/}" "$login" "${HOME:-/}" && cat /etc/passwd; } >"$dir/passwd"
  if [ -z "$(LD_PRELOAD=libnss_wrapper.so env true 2>&1)" ]; then
    preload=(LD_PRELOAD=libnss_wrapper.so "NSS_WRAPPER_PASSWD=$dir/passwd" "NSS_WRAPPER_GROUP=$dir/group")
  else
    # A user namespace shows all other groups under one ID.
    [ "$pts_gid" = "$gid" ] || pts_gid=$(</proc/sys/kernel/overflowgid)
    # shellcheck disable=SC2016
    namespace=(unshare --map-root-user --mount /bin/bash -ec
      'mount --bind "$0/passwd" /etc/passwd; mount --bind "$0/group" /etc/group; exec unshare "$@"'
      "$dir" "--map-user=$uid" "--map-group=$gid")
  fi
  { grep -v '^tty:' /etc/group; echo "tty:x:$pts_gid:"; } >"$dir/group"
  if ! "${namespace[@]}" true 2>/dev/null; then
    $has_shell || fail "the job's account $name has no login shell; install libnss-wrapper next to sshd, or allow user namespaces"
    namespace=() login=$name
  fi
fi

[ "$mode" = serve ] && action=-i || action=-t
# shellcheck disable=SC2016
"${namespace[@]}" /bin/bash -c 'echo $$ >"$0/parent"; env "$@"; exit' "$dir" "${preload[@]}" "$sshd" "$action" -e -f "$dir/config"
[ "$mode" = serve ] || echo "$login"
