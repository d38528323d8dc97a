package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server/servertest"
)

// saveBlockedCheckpoint stores the checkpoint old, and then replaces it with one that has the given file.
// The commands do not wait for their uploads.
func saveBlockedCheckpoint(t *testing.T, sh shell, b *uploadBucket, file string) {
	t.Helper()
	const job = "-n s3://b/run "
	sh.run(job + "put old/done marker")
	version := strings.TrimSpace(sh.run(job + "put latest old"))
	sh.run("flush s3://b/run")
	switch file {
	case "latest": // Another program comes first, while this write waits for an earlier one.
		b.stuck.Store(true)
		sh.run(job + "put stuck weights")
		sh.run(job + "put latest weights --if-version " + version)
		b.Put("run/latest", []byte("theirs"))
		b.stuck.Store(false)
	default:
		sh.run(job + "put " + file + " weights")
	}
	sh.run(job + "put new/done marker")
	sh.run(job + "del old/done")
	require.Error(t, sh.try("flush s3://b/run --wait 20s").err)
}

func TestDiscardOfAFileThatOthersAwait(t *testing.T) {
	t.Setenv("KVD_WAIT_FOR_UPLOADS", "0")
	// The bucket denies the first file, is down for the second, and has a conflict with the third.
	for file, theirs := range map[string]string{"refused": "", "stuck": "", "latest": "theirs"} {
		for _, remedy := range []string{"--rollback", "--proceed"} {
			t.Run(file+remedy, func(t *testing.T) {
				withUploadBucket(t, func(t *testing.T, sh shell, b *uploadBucket) {
					b.stuck.Store(true)
					saveBlockedCheckpoint(t, sh, b, file)
					refusal := sh.try("resolve s3://b/run/" + file + " --discard").err
					require.Equal(t, exitConflict, exitCode(refusal), refusal)
					require.ErrorContains(t, refusal, `new/done", delete "`)
					require.Contains(t, b.Keys("run/"), "run/old/done")
					require.NotContains(t, b.Keys("run/"), "run/new/done")

					command := "resolve " + servertest.RemedyURL(t, refusal, "--discard "+remedy) + " --discard " + remedy
					kept, gone := "run/new/done", "run/old/done"
					if remedy == "--rollback" {
						kept, gone = gone, kept
						unconfirmed := sh.try(command)
						require.Error(t, unconfirmed.err)
						require.Contains(t, unconfirmed.stderr, "new/done")
						r := sh.try(command + " --yes")
						require.NoError(t, r.err)
						require.Contains(t, r.stderr, "kvctl resolve s3://b/run/ --acknowledge")
						require.Error(t, sh.try("flush s3://b/run").err)
						sh.run("resolve s3://b/run/ --acknowledge")
					} else {
						sh.run(command)
					}
					sh.run("flush s3://b/run")
					require.Contains(t, b.Keys("run/"), kept)
					require.NotContains(t, b.Keys("run/"), gone)
					require.Equal(t, "marker", sh.run("get s3://b/"+kept))
					require.Equal(t, theirs, sh.try("get s3://b/run/"+file).stdout)
				})
			})
		}
	}
}

func TestDiscardOfAFileThatNothingAwaits(t *testing.T) {
	t.Setenv("KVD_WAIT_FOR_UPLOADS", "0")
	withUploadBucket(t, func(t *testing.T, sh shell, b *uploadBucket) {
		sh.run("-n s3://b/run put refused first")
		sh.run("-n s3://b/run put refused second")
		sh.run("-n s3://b/other put done marker")
		for _, flags := range []string{"--proceed", "--overwrite --proceed", "--discard --proceed --rollback"} {
			require.Equal(t, exitUsage, exitCode(sh.try("resolve s3://b/run/refused "+flags).err), flags)
		}
		sh.run("resolve s3://b/run/refused --discard")
		sh.run("flush s3://b")
		require.Empty(t, b.Keys("run/refused"))
		require.Equal(t, exitNotFound, exitCode(sh.try("resolve s3://b/run/refused --discard --rollback").err))
	})
}
