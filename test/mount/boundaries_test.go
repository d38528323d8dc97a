//go:build e2e

package mount

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// startClusterShell starts a cluster for b, and returns a directory in which scripts can run kvctl as the operator.
func startClusterShell(t *testing.T, b *bucket) (dir string) {
	t.Setenv("KVD_ENDPOINTS", ownCluster(t, 1, "--store="+b.url("")).Endpoints()[0])
	t.Setenv("KVD_WAIT_FOR_UPLOADS", "0") // so that a put leaves its upload in progress
	t.Setenv("PATH", filepath.Dir(kvctlBin)+":"+os.Getenv("PATH"))
	return tempDir(t)
}

// The grants are those of docs/operating/security.md.
func TestTeamAndJobShareCacheAndUploads(t *testing.T) {
	testutil.Slow(t)
	const data, runs = "s3://bucket/proj/data", "s3://bucket/proj/runs"
	b := newBucket(t)
	b.Put("proj/data/train/sample", []byte(random(2*mib)))
	b.Put("proj/runs/a/latest", []byte("100"))
	dir := startClusterShell(t, b)
	shell(t, dir, fmt.Sprintf(`
		kvctl token create team --file team --grant %[1]s:read,write --grant %[2]s:read,write
		kvctl token create job --file job --grant %[1]s:read --grant %[2]s:read,write`, data, runs))
	kvctl := func(token, format string, args ...any) string {
		return shell(t, dir, "kvctl --token-file "+token+" "+fmt.Sprintf(format, args...))
	}
	mount := func(token, url string, flags ...string) *mounted {
		return start(t, tempDir(t), nil, url, append(flags, "--token-file", filepath.Join(dir, token))...)
	}

	// What the team has warmed stays cached for everyone, also after a write beside it.
	kvctl("team", "warm %s", data)
	kvctl("team", "put %s/README note", data)
	fetched := b.server.Counts().Bytes
	for _, token := range []string{"job", "team"} {
		require.Len(t, readFile(t, mount(token, data).path("train/sample")), 2*mib)
	}
	require.Less(t, b.server.Counts().Bytes-fetched, int64(mib))

	// From here on, the uploads of each directory are stuck behind its first file.
	teamData, teamRuns := mount("team", data, "--writable"), mount("team", runs, "--writable")
	b.server.SetFaults(s3test.Faults{Failure: s3test.Stall, Suffix: ".slow"})
	kvctl("team", "-n %s put first.slow x", data)
	kvctl("job", "-n %s/a put first.slow x", runs)

	shell(t, teamData.dir, "mkdir new; for i in $(seq 10); do echo $i >new/$i; done")
	require.Equal(t, "10\n", shell(t, mount("job", data).dir, "ls new | wc -l"))

	// The job logs through the team's mount while it saves with its own token.
	shell(t, dir, fmt.Sprintf(`{
		echo start
		for key in latest step-800/model step-900/model; do
			kvctl --token-file job -n %s/a put $key 900 >/dev/null
		done
		echo end
	} >%s`, runs, teamRuns.path("a/log")))
	require.Equal(t, "900", readFile(t, teamRuns.path("a/latest")))
	require.Empty(t, b.Keys("proj/data/new/"))
	require.Empty(t, b.Keys("proj/runs/a/step-"))

	// These commands begin while the bucket lacks the checkpoints.
	commands := startJob(t, dir, "sh", "-ec", fmt.Sprintf(`
		kvctl --token-file team -n %[1]s del --prefix a/step-800/
		kvctl --token-file team dump %[1]s/a by-team &
		kvctl dump s3://bucket/proj by-operator
		wait $!`, runs))
	time.Sleep(time.Second)
	b.server.SetFaults(s3test.Faults{})
	commands.finish()
	require.Equal(t, "900900", shell(t, dir, "cat by-team/step-900/model by-operator/runs/a/step-900/model"))

	b.server.SetFaults(s3test.Faults{Failure: s3test.Stall, Suffix: ".slow"})
	kvctl("job", "-n %s/a put second.slow x", runs)
	kvctl("job", "-n %s/a put step-1000/model 1000", runs)
	kvctl("team", "-n %s mv --prefix a/step-1000/ best/", runs)
	b.server.SetFaults(s3test.Faults{})
	kvctl("team", "flush %s", runs)
	require.Equal(t, []string{"proj/runs/a/step-900/model"}, b.Keys("proj/runs/a/step-"))
	require.Equal(t, "1000", string(b.Contents("proj/runs/best/model")))
	require.Equal(t, "start\nend\n", string(b.Contents("proj/runs/a/log")))

	_, err := os.Create(start(t, tempDir(t), nil, "s3://bucket/proj", "--writable").path("runs/a/log"))
	require.ErrorIs(t, err, syscall.EACCES)
}

func TestMountsMoveIntoANewBoundary(t *testing.T) {
	b := bucketWith40Bytes(t)
	dir := startClusterShell(t, b)
	const url = "s3://bucket/data/0"
	live := start(t, tempDir(t), nil, url, "--max-age", shortMaxAge.String())
	snapshot := start(t, tempDir(t), nil, url, "--snapshot")
	open := live.open("0", os.O_RDONLY)

	shell(t, dir, "kvctl token create job --file job --grant s3://bucket/data:read,write")
	shell(t, dir, "kvctl --token-file job -n "+url+" put later y")
	live.awaitLog("msg=resumed")
	snapshot.awaitLog("msg=resumed")
	require.Equal(t, "xxxxxxxxxxy", shell(t, live.dir, "cat *"))
	require.Equal(t, "xxxxxxxxxx", shell(t, snapshot.dir, "cat *"))
	contents, err := io.ReadAll(open)
	require.NoError(t, err)
	require.Equal(t, "x", string(contents))
}
