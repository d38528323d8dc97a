//go:build deploy

package deploy

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

type composeService struct {
	Command     []string
	Environment map[string]string
	Volumes     []struct{ Source, Target string }
	Healthcheck struct{ Test []string }
	ReadOnly    bool  `json:"read_only"`
	MemoryBytes int64 `json:"mem_limit,string"`
}

func TestCompose(t *testing.T) {
	services := decode[struct{ Services map[string]composeService }](t,
		run(t, "docker-compose", "-f", repo+"/deploy/compose.yaml", "config", "--format", "json")).Services
	net, volumes, image, nodes := newNetwork(t), t.TempDir()+"/", checkout(t, "kvd"), map[string]*container{}
	for name, s := range services {
		c := container{image: "kvd", dnsName: name, args: s.Command, readOnly: s.ReadOnly, memoryBytes: s.MemoryBytes}
		for k, v := range s.Environment {
			c.env = append(c.env, k+"="+v)
		}
		for _, v := range s.Volumes {
			run(t, "cp", "-aT", image+v.Target, volumes+v.Source) // Docker initializes a volume from the image
			c.mounts = append(c.mounts, bind(volumes+v.Source, v.Target, false))
		}
		nodes[name] = net.start(c)
	}
	for name, s := range services {
		await(t, nodes[name].sh(strings.Join(s.Healthcheck.Test[1:], " "))...)
	}
	require.Equal(t, "kvd", run(t, nodes["kvd1"].sh("id -un")...))

	run(t, nodes["kvd1"].sh("kvctl put greeting hello")...)
	client := net.start(container{
		image:      "kvd",
		dnsName:    "client",
		user:       "1000:1000",
		entrypoint: []string{"sleep", "infinity"},
		env:        []string{"KVD_ENDPOINTS=kvd2:7400"},
		mounts:     []mount{bind(volumes+"shm", "/run/kvd", true)},
	})
	requireRead(t, client, "greeting", "hello", "shm")
}

// requireRead runs kvctl get in container c and checks the value and the transport that it used.
func requireRead(t *testing.T, c *container, args, want, transport string) {
	t.Helper()
	require.Equal(t, want, await(t, c.sh("kvctl get "+args)...))
	explain := "kvctl get -v " + args + " 2>&1 >/dev/null"
	// kvctl reports the path of a small stored value in one way, and that of chunks in another.
	served := "^served via " + transport + "|^data: [^,]* via " + transport
	await(t, c.sh(explain+" | grep -E '"+served+"'")...)
}
