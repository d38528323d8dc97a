//go:build deploy

package deploy

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// rootCapabilities are what systemd needs to run services as other users.
var rootCapabilities = strings.Fields(`CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_KILL CAP_SETGID CAP_SETPCAP
	CAP_SETUID CAP_SYS_ADMIN CAP_SYS_CHROOT`)

func TestPackageUnderSystemd(t *testing.T) {
	host := newNetwork(t).start(container{
		image: "host", dnsName: "kvd1", entrypoint: []string{"/lib/systemd/systemd", "--unit=sysinit.target"},
		env: []string{"container=runc"}, capabilities: rootCapabilities,
		mounts: []mount{kernelFS("tmpfs", "/run", "mode=755")},
	})
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(try(host.sh("journalctl -n 20")...))
		}
	})
	sh := func(script string) string { return run(t, host.sh(script)...) }
	await(t, host.sh("systemctl is-active sysinit.target")...)
	require.Empty(t, sh("systemd-analyze verify kvd.service 2>&1"))
	require.Equal(t, "infinity", sh("systemctl show -P LimitMEMLOCK kvd"))
	sh("bash -n /usr/share/bash-completion/completions/kvctl")

	sh("echo AWS_REGION=us-east-1 >/etc/kvd/environment; ! setpriv --reuid=trainer --regid=1000 --clear-groups " +
		"cat /etc/kvd/environment")

	// systemctl returns only once kvd has reported that it is ready.
	sh(`printf 'insecure: true\nshm-uids: [1000]\n' >>/etc/kvd/kvd.yaml; systemctl enable --now kvd`)
	const kvctl = "kvctl --endpoints 127.0.0.1:7400 "
	sh(kvctl + "put greeting hello")
	sh("systemctl kill --kill-whom=main --signal=KILL kvd")
	require.Equal(t, "hello", await(t, host.sh("setpriv --reuid=trainer "+kvctl+"--transport shm get greeting")...))

	pid := sh("systemctl show -P MainPID kvd")
	sh("dpkg -i /opt/kvd.deb; grep -q ^shm-uids /etc/kvd/kvd.yaml")
	require.Equal(t, pid, sh("systemctl show -P MainPID kvd"), "an upgrade must not restart the node")

	sh(`echo "memory: 1" >>/etc/kvd/kvd.yaml; ! systemctl restart kvd`)
	require.Equal(t, "failed", sh("systemctl show -P SubState kvd"), "a bad setting must not cause a restart loop")
	require.NotEmpty(t, sh("dpkg --purge kvd >/dev/null; ls /var/lib/kvd"), "removal must keep the data")
}

// TestTutorial follows the tutorial as a user who has only the package and the wheel.
func TestTutorial(t *testing.T) {
	source, err := filepath.Abs(repo)
	require.NoError(t, err)
	host := newNetwork(t).start(container{
		image:      "tutorial",
		dnsName:    "laptop",
		user:       "1000:1000",
		entrypoint: []string{"sleep", "infinity"},
		mounts: []mount{
			kernelFS("tmpfs", "/dev/shm", "mode=1777"),
			bind(os.Getenv("KVD_TEST_TORCH"), "/opt/torch", true),
			bind(source+"/docs", "/src/docs", true),
			bind(source+"/python/tools", "/src/python/tools", true),
		},
	})
	await(t, host.sh("! command -v go")...)
	// The container has no FUSE device. The command has its own timeouts, which exceed those of run.
	command := host.sh(`export PYTHONPATH=/opt/torch PATH=/opt/env/bin:/opt/torch/bin:$PATH
		python /src/python/tools/tutorial.py --no-fuse`)
	out, err := exec.Command(command[0], command[1:]...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}
