#!/bin/bash
# A Kubernetes cluster with real kubelets on one machine, in namespaces that have no route out.
#
#   cluster.sh STATE up IMAGES WORKERS   start it, with the image archives in the directory IMAGES
#   cluster.sh STATE run COMMAND...      run a program in its network
#   cluster.sh STATE down                end all its processes; the directory STATE remains
#
# A program that `run` has started can also use these:
#
#   cluster.sh STATE power-off N         end all processes of worker N at once
#   cluster.sh STATE power-on N          start worker N again
#
# The kubelets authenticate nobody, and all components have the administrator's token. Only the pods
# are subject to RBAC. It needs cgroup v1.
set -euo pipefail
self=$(realpath "$0"); mkdir -p "$1"; state=$(realpath "$1"); verb=$2; shift 2
CONTROLLERS="cpu cpuacct cpuset memory devices freezer blkio pids systemd"
API=10.200.0.1

wait_until() { for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 1; done; echo "timed out: $*" >&2; exit 1; }
daemon() { "$@" >>"$logs/$1.log" 2>&1 </dev/null & }
first_process() { pgrep --parent "$(cat "$state/$1.pid")"; }
enter() (
    while read -r directory; do echo $BASHPID > "$directory/cgroup.procs"; done < "$state/$1.cgroups"
    exec nsenter --target "$(first_process "$1")" --mount --net --pid --uts --ipc --cgroup --wd="$PWD" "${@:2}"
)
inside() { enter control env KUBECONFIG="$state/kubeconfig" HOME="$state" "$@"; }

# Starts `cluster.sh STATE VERB...` as process 1 of new namespaces, in a new cgroup below the current one.
isolate() {
    local name=$1 group=$2 directory; shift 2
    (
        : > "$state/$name.cgroups"
        for each in $CONTROLLERS; do
            directory=/sys/fs/cgroup/$each$(awk -F: -v c="$each" '$2 ~ "(^|,|=)" c "(,|$)" {print $3}' /proc/self/cgroup)/$group
            make_cgroup "$directory"
            echo "$directory" >> "$state/$name.cgroups"
            echo $BASHPID > "$directory/cgroup.procs"
        done
        echo $BASHPID > "$state/$name.pid"
        exec setsid unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$self" "$state" "$@"
    ) >>"$state/$name.log" 2>&1 </dev/null &
}

make_cgroup() {
    mkdir -p "$1"
    for file in cpuset.cpus cpuset.mems; do [ ! -e "$1/$file" ] || cat "$1/../$file" > "$1/$file"; done
}

# Leaves writable only the kernel settings of this network namespace and the cgroups below this one.
confine() {
    mount --bind /proc/sys /proc/sys; mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,ro /proc/sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for each in $CONTROLLERS; do
        mkdir /sys/fs/cgroup/$each; mount -t cgroup -o "${each/systemd/none,name=systemd}" cgroup /sys/fs/cgroup/$each
    done
    mount -t tmpfs tmpfs /run
    ip link set lo up
    echo 1 > /proc/sys/net/ipv4/ip_forward
}

control() {
    logs=$state; cd "$state"; confine; hostname control
    ip link add workers address 02:00:00:00:01:00 type bridge; ip address add $API/24 dev workers; ip link set workers up
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=kubernetes -keyout api.key -out api.pem \
        -addext "subjectAltName=IP:$API,IP:10.96.0.1,DNS:kubernetes.default.svc" 2>/dev/null
    local token; token=$(openssl rand -hex 16); echo "$token,admin,admin,system:masters" > tokens
    cat > kubeconfig <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "test",
 "clusters": [{"name": "test", "cluster": {"server": "https://$API:6443", "certificate-authority": "$state/api.pem"}}],
 "users": [{"name": "test", "user": {"token": "$token"}}],
 "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "mail"}}]}
END
    chmod 600 kubeconfig tokens; export KUBECONFIG=$state/kubeconfig HOME=$state
    daemon etcd --data-dir=/run/etcd --heartbeat-interval=500 --election-timeout=5000
    daemon kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=$API --advertise-address=$API \
        --tls-cert-file=api.pem --tls-private-key-file=api.key --token-auth-file=tokens --authorization-mode=RBAC \
        --service-account-issuer=https://$API:6443 --service-account-key-file=api.pem \
        --service-account-signing-key-file=api.key --service-cluster-ip-range=10.96.0.0/16 \
        --kubelet-preferred-address-types=InternalIP --watch-cache=false
    wait_until kubectl get --raw /readyz
    daemon kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
    daemon kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=api.pem \
        --service-account-private-key-file=api.key --pvclaimbinder-sync-period=2s --flex-volume-plugin-dir="$state/plugins"
    cat > Corefile <<END
.:53 {
    bind $API
    template ANY ANY {
        rcode NXDOMAIN
    }
}
cluster.local:53 in-addr.arpa:53 {
    errors
    bind $API
    kubernetes cluster.local in-addr.arpa {
        kubeconfig $state/kubeconfig test
        pods insecure
        ttl 30
    }
    cache 30
}
END
    daemon coredns -conf Corefile
    printf 'nameserver %s\nsearch mail.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n' $API > resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    { storage; echo '{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "mail",
        "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}'; } | kubectl create -f - >/dev/null
    touch control.ready
    exec catatonit -P
}

# Volumes that any worker can mount, like network disks. The kubelet applies fsGroup to them.
storage() {
    echo '{"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
        "metadata": {"name": "disks", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}}'
    for n in $(seq 30); do
        mkdir -p "volumes/$n"; mkdir -p -m 700 "volumes/$n/lost+found"
        echo '{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk-'$n'"}, "spec": {
            "capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "disks",
            "local": {"path": "'$state/volumes/$n'"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [
            {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}}}'
    done
}

power_on() {
    isolate "worker-$1" "worker-$1" _worker "$1"
    wait_until first_process "worker-$1"
    ip link delete "worker-$1" 2>/dev/null || true
    ip link add "worker-$1" type veth peer name eth0 address "02:00:00:00:00:0$1" netns "$(first_process "worker-$1")"
    ip link set "worker-$1" master workers up
    ip route replace "10.244.$1.0/24" via "10.200.0.1$1"
    ip route add 10.96.0.0/16 via "10.200.0.1$1" metric "$1" 2>/dev/null || true
    wait_until enter "worker-$1" ctr version
    if [ ! -e "$state/worker-$1/loaded" ]; then
        for archive in "$state"/images/*.tar; do enter "worker-$1" ctr -n k8s.io images import "$archive" >/dev/null; done
        touch "$state/worker-$1/loaded"
    fi
    wait_until kubectl wait --for=condition=Ready "node/worker-$1" --timeout=1s
}

worker() {
    local n=$1 home=$state/worker-$1; logs=$home
    mkdir -p "$home"/{lib,log,cni,flags}; cd "$home"; confine; hostname "worker-$n"
    mount --bind lib /var/lib; mount --bind log /var/log; mount --bind /dev/null /dev/kmsg
    # Outside a user namespace, the kubelet insists on these values, so it is shown private files that have them.
    for each in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${each#*=}" > "flags/${each//\//.}"; mount --bind "flags/${each//\//.}" "/proc/sys/${each%=*}"
    done
    mount --make-rshared /
    for each in $CONTROLLERS; do make_cgroup /sys/fs/cgroup/$each/pods; done
    wait_until ip link set eth0 up; ip address add "10.200.0.1$n/24" dev eth0; ip route add default via $API
    for other in $(seq 9); do [ "$other" = "$n" ] || ip route add "10.244.$other.0/24" via "10.200.0.1$other"; done
    echo '{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
        "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.'$n'.0/24"}}]}' > cni/pods.conflist
    cat > containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs",
    "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$(dirname "$(command -v host-local)")", conf_dir = "$home/cni"}
END
    cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
cgroupRoot: /pods
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
volumePluginDir: $home/plugins
clusterDNS: [$API]
clusterDomain: cluster.local
resolvConf: ""
END
    cat > kube-proxy.yaml <<END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $state/kubeconfig}
mode: nftables
clusterCIDR: 10.244.0.0/16
oomScoreAdj: 0
conntrack: {maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
END
    daemon containerd --config containerd.toml
    wait_until test -e loaded
    daemon kubelet --config kubelet.yaml --kubeconfig "$state/kubeconfig" --node-ip "10.200.0.1$n" \
        --node-labels "topology.kubernetes.io/zone=zone-$(((n - 1) % 3 + 1))"
    wait_until kubectl get "node/worker-$n"
    daemon kube-proxy --config kube-proxy.yaml
    exec catatonit -P
}

case $verb in
up)
    [ ! -e "$state/control.pid" ] || { echo "$state has been used; choose a new directory" >&2; exit 2; }
    ln -sT "$(realpath "$1")" "$state/images"
    isolate control "kubelet-test-$$" _control
    wait_until test -e "$state/control.ready"
    for n in $(seq "$2"); do inside "$self" "$state" power-on "$n" & started+=($!); done
    for each in "${started[@]}"; do wait "$each"; done
    ;;
run) inside "$@" ;;
down)
    [ ! -e "$state/stopped" ] || exit 0
    if process=$(first_process control); then kill -KILL "$process"; wait_until test ! -e "/proc/$process"; fi
    while read -r directory; do wait_until find "$directory" -depth -type d -delete; done < "$state/control.cgroups"
    touch "$state/stopped" ;;
_control) control ;;
_worker) worker "$1" ;;
power-on) power_on "$1" ;;
power-off) ip link set "worker-$1" down; ip route delete 10.96.0.0/16 metric "$1" || true; kill -KILL "$(first_process "worker-$1")" ;;
*) sed -n '2,11s/^# //p' "$self" >&2; exit 2 ;;
esac
