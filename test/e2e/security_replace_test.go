//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// securedJobs are three servers, and a mount for each transport on the host of the first.
type securedJobs struct {
	t      *testing.T
	bucket *s3test.Memory
	hosts  []debianHost
	kills  [3]func()
	steps  int
}

var jobTransports = []string{"shm", "tcp", "grpc"}

// jobExports are those of an operator with a client certificate.
const jobExports = "export KVD_ENDPOINTS=kvd-1:7400,kvd-2:7400,kvd-3:7400 KVD_CA=certs/ca.crt " +
	"KVD_CERT=certs/alice/tls.crt KVD_KEY=certs/alice/tls.key KVD_TOKEN_FILE=operator.token\n"

func (j *securedJobs) run(script string) string {
	j.t.Helper()
	output, err := j.hosts[0].try(jobExports + script)
	require.NoError(j.t, err)
	return output
}

func (j *securedJobs) await(script string) {
	j.t.Helper()
	await(j.t, script, func() error {
		_, err := j.hosts[0].try(jobExports + script)
		return err
	})
}

func (j *securedJobs) startNode(host debianHost, flags string) (kill func()) {
	return host.startNode(j.t, "kvd start --data-dir /var/lib/kvd --join kvd-1,kvd-2,kvd-3 --store s3://my-bucket "+
		"--listen :7400 --advertise $(hostname) --tls-client-ca certs/node/ca.crt "+flags)
}

func (j *securedJobs) startServer(i int) {
	j.kills[i] = j.startNode(j.hosts[i], "--bootstrap-expect 3 --credentials certs/node")
}

// follow runs a block of the guide, and checks that the jobs go on.
func (j *securedJobs) follow(block string) {
	j.t.Helper()
	j.run(guideBlock(j.t, "operating/security.md", block))
	j.step()
}

// step has each job list and read a directory that it has never seen, and save what it has read.
func (j *securedJobs) step() {
	j.t.Helper()
	j.steps++
	for _, transport := range jobTransports {
		dir := fmt.Sprintf("%d-%s", j.steps, transport)
		for i := range 8 {
			j.bucket.Put(fmt.Sprintf("proj/runs/sweep/%s/%d", dir, i), []byte("x"))
		}
		j.run(fmt.Sprintf("sleep 0.1; cd /var/lib/%s/%s; cat ? >saved", transport, dir))
		j.run("kvctl flush s3://my-bucket/proj/runs/sweep")
		saved, ok := j.bucket.Get("proj/runs/sweep/" + dir + "/saved")
		require.True(j.t, ok, dir)
		require.Equal(j.t, "xxxxxxxx", string(saved.Bytes()))
	}
}

// TestSecurityGuideUnderJobs replaces each credential as docs/operating/security.md says, while mounts are in use.
func TestSecurityGuideUnderJobs(t *testing.T) {
	testutil.Slow(t)
	block := func(name string) string { return guideBlock(t, "operating/security.md", name) }
	bucket := &s3test.Memory{}
	j := &securedJobs{t: t, bucket: bucket, hosts: newDebianHosts(t, bucket, "kvd-1", "kvd-2", "kvd-3", "gpu-1")}
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(j.hosts[0].try("tail -n 30 *.log"))
		}
	})
	j.run("kvctl cert node kvd-1 kvd-2 kvd-3 gpu-1 --expires 29d; kvctl cert client alice")
	for i := range j.kills {
		j.startServer(i)
	}
	j.await("kvctl --token-file certs/root.token cluster health | grep 'valid only until'")
	j.await("kvctl --token-file certs/root.token token create operator --grant '*:admin' --file operator.token")
	created := j.run(transcripts(block("create"))[1].command)
	for _, transport := range jobTransports {
		j.run("mkdir /var/lib/" + transport)
		j.hosts[0].startNode(t, fmt.Sprintf("bash -c '%sexec kvd mount s3://my-bucket/proj/runs/sweep /var/lib/%s "+
			"--writable --max-age 20ms --timeout 1m --transport %[2]s --token-file job.token 2>%[2]s.log'",
			jobExports, transport))
		j.await("grep msg=mounted " + transport + ".log")
	}
	j.step()

	j.follow("renew")
	j.await("kvctl cluster health")

	// One job is in the middle of a save when its token is replaced and revoked.
	revoke := datesAndIDs.ReplaceAllString(block("revoke"), datesAndIDs.FindString(created))
	j.run(`exec 3>/var/lib/tcp/model; printf half >&3
		(exec 3>&-; ` + block("replace token") + revoke + `)
		printf way >&3`)
	j.await("grep halfway /var/lib/shm/model")
	require.NotContains(t, j.run("cat *.log"), "msg=resumed")
	j.step()

	j.run("cp certs/ca.crt old.crt")
	j.follow("add CA")
	j.follow("reissue")
	j.follow("remove CA")
	j.await("kvctl cluster health")
	j.run("kvctl --ca old.crt --timeout 1s token ls 2>&1 | grep 'unknown authority'")

	// The restarts also make the jobs connect again, which takes the new CA.
	j.run("cp -p certs/root.token old.token; truncate -s 0 *.log")
	j.follow("replace root token")
	for i := range j.kills {
		j.kills[i]()
		j.startServer(i)
		j.await(fmt.Sprintf("kvctl --endpoints kvd-%d:7400 --token-file certs/root.token token ls", i+1))
		j.step()
	}
	j.await("kvctl cluster health")
	require.NotContains(t, strings.ReplaceAll(j.run("cat *.log"), "\x00", ""), "x509")
	j.run("kvctl --token-file old.token token ls && exit 1; test $? = 6")

	j.startNode(j.hosts[3], "--role cache --credentials certs/node --auth-root-token-file old.token")
	j.await("kvctl cluster health | grep 'different root tokens'")
	j.await("kvctl --token-file certs/root.token cluster health | grep 'root token match'")
}
