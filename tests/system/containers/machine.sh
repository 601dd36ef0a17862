#!/bin/bash
# Usage: unshare -mnpuiC --fork bash machine.sh TREE WORK PYTHON
# Starts Docker and rootless Podman in the Debian at TREE, prints "ready", and stops when its input ends.
# The engines get their own root, /run and network, so they reach no socket or host outside. WORK appears as /srv,
# and the Python installation PYTHON as /opt/python.
set -eu
[ $$ = 1 ] || { echo "this script must be process 1 of new namespaces" >&2; exit 1; }
tree=$1 work=$2 python=$3

# 1. Enter the tree. Its changes stay in memory, so several machines can share it.
mkdir "$work/layers"
mount -t tmpfs tmpfs "$work/layers"
cd "$work/layers"
mkdir upper scratch root
mount -t overlay -o "lowerdir=$tree,upperdir=upper,workdir=scratch" overlay root
cd root
mkdir -p old var/lib/docker etc/cdi opt/python
mount --bind "$work" srv
mount --bind -o ro "$python" opt/python
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
for folder in run dev sys/fs/cgroup var/lib/docker home; do mount -t tmpfs -o mode=755 tmpfs $folder; done
# Without the memory hierarchy, containers stay under the caller's memory limit.
for controller in cpu devices freezer; do
    mkdir sys/fs/cgroup/$controller
    mount -t cgroup -o $controller cgroup sys/fs/cgroup/$controller
done
cp -a /dev/{null,zero,full,random,urandom,tty,fd} dev
mkdir dev/{pts,shm}
mount -t tmpfs tmpfs dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ip link set lo up
pivot_root . old
cd /
PATH=/usr/sbin:/usr/bin
umount -l /old
mount --make-rshared /

# 2. Stand in for NVIDIA's container toolkit, so that the engines accept their options for GPUs.
ln -s true /usr/bin/nvidia-container-runtime-hook
cat >/etc/cdi/nvidia.json <<END
{"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": [{"name": "all", "containerEdits": {"env": ["CDI=1"]}}]}
END

# 3. Start Docker. Cgroups are shared with the real machine, so Docker's group is removed at the end.
group=shoal-test-$RANDOM$RANDOM
stop() {
    set +e
    docker ps -q | xargs -r timeout 60 docker rm -f
    kill "$daemon"
    wait "$daemon"
    find /sys/fs/cgroup/*/"$group" -depth -type d -delete
}
dockerd --bridge none --iptables=false --cgroup-parent "/$group" >&2 &
daemon=$!
trap 'stop >&2' EXIT
until docker info >/dev/null 2>&1; do
    kill -0 $daemon
    sleep 0.5
done

# 4. Add a user, and give both engines an image. The image has only links into /usr, which containers mount.
useradd -m -u 1000 -G docker ann
install -d -o ann -m 700 /run/user/1000
chown ann /srv
cat >/usr/bin/as-ann <<'END'
#!/bin/sh
cd /srv
exec setpriv --reuid ann --regid ann --init-groups env HOME=/home/ann XDG_RUNTIME_DIR=/run/user/1000 "$@"
END
chmod +x /usr/bin/as-ann
for engine in docker podman; do
    tar c bin lib* | as-ann $engine import - my-image >&2
    as-ann $engine run --rm --network host -v /usr:/usr:ro my-image /bin/true
done
echo ready
cat >/dev/null
