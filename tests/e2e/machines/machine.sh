#!/usr/bin/env bash
# Boots a test machine: systemd and sshd in namespaces of their own, on the given address. It sees this machine's
# programs, and keeps what it writes below FOLDER. It powers off when standard input closes.
#
#   machine.sh FOLDER ADDRESS PORT PUBLIC_KEY_FILE
#
# The user `admin` may use sudo, and `guest` needs a password for it. As on a hardened Red Hat, sudo sets the umask 027
# and does not search /usr/local/bin, and there is no /var/backups.
set -euo pipefail
folder="$1" address="$2" port="$3" key="$4"

if [ "$$" -ne 1 ]; then
    cgroup="$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)/evenkeel-machine-$$"
    mkdir "$cgroup"
    (
        echo "$BASHPID" > "$cgroup/cgroup.procs"
        exec unshare --mount --pid --cgroup --uts --ipc --fork --kill-child "$0" "$@"
    ) < /dev/null &
    disown
    read -r _ || true
    kill -KILL "$!" || true
    for _ in {1..100}; do
        ! find "$cgroup" -depth -type d -delete 2> /dev/null || exit 0
        sleep 0.1
    done
    exit 1
fi

root="$folder/root"
mkdir -p "$root" "$folder"/{etc,work,var/lib,var/tmp,var/log,local/bin,srv}
mount -t tmpfs -o mode=755 root "$root"
cd "$root"
mkdir usr etc var run tmp proc sys dev srv old
mount --bind -o ro /usr usr
for link in /bin /sbin /lib /lib64; do
    [ ! -L "$link" ] || cp --no-dereference "$link" .
done
mount --bind "$folder/local" usr/local
mount --bind "$folder/var" var
mount --bind "$folder/srv" srv
mount -t overlay -o "lowerdir=/etc,upperdir=$folder/etc,workdir=$folder/work" etc etc
mount -t tmpfs -o mode=755 run run
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 dev dev
cp --archive /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx
chmod 1777 tmp var/tmp
mkdir run/sshd run/units
cp "$key" run/authorized_keys
pivot_root . old
umount --lazy old

if [ ! -e /etc/ssh/test_key ]; then
    rm -rf /etc/systemd/system /etc/evenkeel
    mkdir /etc/systemd/system
    ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/test_key
    for user in admin guest; do
        useradd --no-user-group --no-log-init --home-dir / --password '*' --shell /bin/sh "$user"
    done
    printf 'Defaults !fqdn, !use_pty, umask=0027, secure_path=/sbin:/bin:/usr/sbin:/usr/bin\nadmin ALL=(ALL) NOPASSWD: ALL\nguest ALL=(ALL) ALL\n' > /etc/sudoers
fi
hostname localhost

# None of the distribution's units: they would configure the kernel, which all machines share.
cd /run/units
for target in sysinit basic timers shutdown network-online; do
    echo '[Unit]' > "$target.target"
done
cp /usr/lib/systemd/system/systemd-journald.socket .
cat > systemd-journald.service << END
[Unit]
DefaultDependencies=no
Requires=systemd-journald.socket
[Service]
ExecStart=/usr/lib/systemd/systemd-journald
END
printf '[Journal]\nReadKMsg=no\nAudit=\n' > /etc/systemd/journald.conf
cat > sshd.service << END
[Service]
ExecStart=/usr/sbin/sshd -D -f /dev/null -h /etc/ssh/test_key -o ListenAddress=$address:$port -o AuthorizedKeysFile=/run/authorized_keys
END
printf '[Unit]\nWants=systemd-journald.service sshd.service timers.target\n' > multi-user.target
exec env --ignore-environment container=evenkeel SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/units \
    /usr/lib/systemd/systemd --unit=multi-user.target --log-target=journal
