#!/usr/bin/env bash
# Starts a control plane and three nodes, and runs "$@". run.sh calls it as the first process of new
# namespaces, so everything ends with it. The control plane is at 10.74.0.1. The node "hostN" is at
# 10.74.0.1N in the zone "zoneN", and its pods are in 10.244.N.0/24.
set -euo pipefail
dir=$KVD_TEST_CLUSTER
nodes=(1 2 3)

start() { "$@" </dev/null &>"$dir/logs/$HOSTNAME-$1.log" & }

await() {
	local deadline=$((SECONDS + 300))
	until "$@" &>/dev/null; do
		if ((SECONDS > deadline)); then
			tail -n 10 "$dir"/logs/* >&2
			echo "timed out waiting for: $*" >&2
			exit 1
		fi
		sleep 1
	done
}

# isolate hides the host's cgroups, and makes its settings read-only. Those in /proc/sys/net belong
# to the network namespace.
isolate() {
	mount -t tmpfs tmpfs /run
	umount --recursive /sys/fs/cgroup
	mount -t sysfs -o ro sysfs /sys
	mount -t cgroup2 cgroup2 /sys/fs/cgroup
	mount --bind /proc/sys/net /proc/sys/net
	mount --rbind /proc/sys /proc/sys
	mount -o remount,bind,ro /proc/sys
	echo 1 >/proc/sys/net/ipv4/ip_forward
	ip link set lo up
}

start_control_plane() {
	hostname control
	HOSTNAME=control
	ip link add hosts up address 02:00:00:00:74:01 type bridge
	ip address add 10.74.0.1/24 dev hosts

	# One key serves as the CA, for the API server and for the tokens of service accounts.
	local cert=$dir/tls.crt key=$dir/tls.key
	openssl req -x509 -newkey rsa:2048 -noenc -subj /CN=kubernetes -out "$cert" -keyout "$key" \
		-addext subjectAltName=IP:10.74.0.1,IP:10.96.0.1,DNS:kubernetes.default.svc 2>/dev/null
	echo secret,admin,admin,system:masters >"$dir/tokens"
	cat >"$KUBECONFIG" <<-END
		current-context: test
		contexts: [{name: test, context: {cluster: test, user: admin}}]
		clusters: [{name: test, cluster: {server: "https://10.74.0.1:6443", certificate-authority: tls.crt}}]
		users: [{name: admin, user: {token: secret}}]
	END

	start etcd --data-dir /run/etcd
	# The feature gate gives pods their node's zone as a label. It is on by default from version 1.35.
	start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.74.0.1 \
		--tls-cert-file "$cert" --tls-private-key-file "$key" \
		--token-auth-file "$dir/tokens" --authorization-mode=RBAC --allow-privileged \
		--service-account-issuer=https://kubernetes.default.svc.cluster.local \
		--service-account-key-file "$key" --service-account-signing-key-file "$key" \
		--service-cluster-ip-range=10.96.0.0/16 --kubelet-preferred-address-types=InternalIP \
		--feature-gates=PodTopologyLabelsAdmission=true
	await kubectl get --raw /readyz
	local component=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port=0)
	start kube-controller-manager "${component[@]}" --flex-volume-plugin-dir /run/flex \
		--root-ca-file "$cert" --service-account-private-key-file "$key"
	start kube-scheduler "${component[@]}"

	cat >"$dir/Corefile" <<-END
		.:53 {
		bind 10.74.0.1
		kubernetes cluster.local {
		kubeconfig $KUBECONFIG
		}
		cache 30
		}
	END
	start coredns -conf "$dir/Corefile"
}

# add_node N starts a node in namespaces of its own.
add_node() {
	ip netns add "host$1"
	ip link add "host$1" up master hosts type veth peer eth0 netns "host$1"
	ip route add "10.244.$1.0/24" via "10.74.0.1$1"
	mkdir "/sys/fs/cgroup/host$1"
	(
		echo "$BASHPID" >"/sys/fs/cgroup/host$1/cgroup.procs"
		exec nsenter "--net=/run/netns/host$1" \
			unshare --mount --pid --uts --ipc --cgroup --kill-child --mount-proc "$0" --node "$1"
	) </dev/null &

	# Each host has one volume for a server.
	kubectl apply -f - >/dev/null <<-END
		{apiVersion: v1, kind: PersistentVolume, metadata: {name: host$1}, spec: {
		capacity: {storage: 1Ti}, accessModes: [ReadWriteOnce], storageClassName: local, local: {path: /mnt/volume},
		nodeAffinity: {required: {nodeSelectorTerms: [
		{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [host$1]}]}]}}}}
	END
}

# run_node N is the first process of a node.
run_node() {
	HOSTNAME=host$1
	hostname "$HOSTNAME"
	local home=$dir/$HOSTNAME path setting peer
	for path in /var/lib /var/log /opt /mnt; do
		mkdir -p "$home$path"
		mount --bind "$home$path" "$path"
	done
	mkdir /mnt/{volume,nvme0,nvme1} /run/cni.d /run/sysctl

	# The kubelet insists on these values, so it is shown plain files that have them.
	for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		path=$(mktemp -p /run/sysctl)
		echo "${setting#*=}" >"$path"
		mount --bind "$path" "/proc/sys/${setting%=*}"
	done
	mount --make-rshared /

	ip address add "10.74.0.1$1/24" dev eth0
	ip link set eth0 up
	ip route add default via 10.74.0.1
	for peer in "${nodes[@]}"; do
		[ "$peer" = "$1" ] || ip route add "10.244.$peer.0/24" via "10.74.0.1$peer"
	done

	cat >/run/cni.d/pods.conflist <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [
		{"type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "10.244.$1.0/24"}}]}
	END
	# Clients take nodes with their own boot ID to be on their host, so each host's containers get another.
	cat /proc/sys/kernel/random/uuid >/run/boot_id
	local hook='{"path": "/bin/mount", "args": ["mount", "--bind", "/run/boot_id", "proc/sys/kernel/random/boot_id"]}'
	cat >/run/containerd.toml <<-END
		version = 2
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "registry.example.com/pause:v1"
		disable_cgroup = true
		disable_apparmor = true
		restrict_oom_score_adj = true
		cni = { bin_dir = "/usr/lib/cni", conf_dir = "/run/cni.d" }
		containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", base_runtime_spec = "/run/spec.json" }
	END
	cat >/run/kubelet.yaml <<-END
		apiVersion: kubelet.config.k8s.io/v1beta1
		kind: KubeletConfiguration
		authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
		authorization: {mode: AlwaysAllow}
		cgroupsPerQOS: false
		enforceNodeAllocatable: []
		protectKernelDefaults: true
		failSwapOn: false
		oomScoreAdj: 0
		clusterDNS: [10.74.0.1]
		clusterDomain: cluster.local
		resolvConf: ""
		volumePluginDir: /run/flex
		evictionHard: {nodefs.available: 1%}
		imageGCHighThresholdPercent: 100
	END

	# Only a running containerd prints its default specification.
	printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri"]\n' >/run/bare.toml
	start containerd --config /run/bare.toml
	await ctr version
	ctr oci spec | sed "1a \"hooks\": {\"createContainer\": [$hook]}," >/run/spec.json
	kill $! && wait $!
	start containerd --config /run/containerd.toml
	await ctr version
	for path in "$dir"/images/*.tar; do
		ctr -n k8s.io images import "$path" >/dev/null
	done
	ctr -n k8s.io images tag registry.example.com/kvd:v{1,2} >/dev/null
	start kubelet --config /run/kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "10.74.0.1$1" \
		--node-labels "topology.kubernetes.io/zone=zone$1"
	start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/16 --oom-score-adj=0 \
		--conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
	wait
}

export KUBECONFIG=$dir/kubeconfig KUBECACHEDIR=$dir/kubectl HELM_CACHE_HOME=$dir/helm
isolate
if [ "$1" = --node ]; then
	run_node "$2"
	exit
fi

mkdir "$dir/logs"
start_control_plane
kubectl apply -f - >/dev/null <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
for n in "${nodes[@]}"; do
	add_node "$n"
done
await kubectl wait --for=condition=Ready "${nodes[@]/#/node/host}"
"$@" <&0 &
wait $!
