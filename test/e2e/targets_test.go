//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestWritesToURLsWaitForTheBucket(t *testing.T) {
	s := newSite(t, devcluster.Config{Nodes: 1})
	team := s.newTeam("team", grantURL)
	line := func(args string) string { return "kvctl " + strings.ReplaceAll(args, "@", grantURL+"/") }
	inBucket := func(key string) bool {
		_, ok := s.bucket.Get(key)
		return ok
	}
	team.run("mkdir tree && echo 1 >tree/f")
	s.bucket.Put("theirs", make([]byte, 3<<20))

	// No command may wait for this job, whose uploads are blocked by a conflict.
	team.run(line("put @a-job/first 1"))
	s.origin.SetFaults(s3test.Faults{ReadOnly: true})
	team.run(line("-n @a-job put latest ours --if-absent"))
	s.bucket.Put("a-job/latest", []byte("theirs"))
	s.origin.SetFaults(s3test.Faults{})
	team.try(line("flush @a-job")).failed(t, 4, "latest")

	for _, test := range []struct{ args, added, removed string }{
		{args: "put @a 1", added: "a"},
		{args: "cp @a-job/latest @b", added: "b"},
		{args: "mv @theirs @c", added: "c", removed: "theirs"},
		{args: "load tree --prefix @d", added: "d/f"},
		{args: "cp --prefix @d @e", added: "e/f"},
		{args: "mv --prefix @e @f", added: "f/f", removed: "e/f"},
		{args: "del --prefix @f", removed: "f/f"},
	} {
		// The second run must wait for what the first has left dirty, even if it has nothing to write.
		s.origin.SetFaults(s3test.Faults{ReadOnly: true})
		for range 2 {
			require.Regexp(t, "access denied.*the cluster keeps", team.fail(line(test.args)))
		}
		if test.added != "" && test.removed != "" {
			team.run(line("stat @" + test.removed))
		}
		s.origin.SetFaults(s3test.Faults{})
		team.run(line(test.args))
		require.True(t, test.added == "" || inBucket(test.added), test.args)
		require.False(t, inBucket(test.removed), test.args)
	}
	team.run(line("del @a"))
	require.False(t, inBucket("a"))

	s.origin.SetFaults(s3test.Faults{Failure: s3test.Unavailable})
	// The cluster has the change, so the exit code must not say that the command had no effect.
	team.try(line("put @d/late 1 --timeout 3s")).failed(t, 7, "no progress", "the cluster keeps")
	s.origin.SetFaults(s3test.Faults{})
	team.run(line("flush @d"))
	require.True(t, inBucket("d/late"))
}
