package checkpoint_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/server/servertest"
)

func TestReportSaysWhenEachJobLastSaved(t *testing.T) {
	servertest.WithWritable(t, 1, 0, func(t *testing.T, w *servertest.WritableFixture) {
		requireSaves := func(want ...health.Save) {
			t.Helper()
			report, err := w.Admin.Report(w.Ctx)
			require.NoError(t, err)
			got := health.Saves(health.Backlogs(report)...)
			got = slices.DeleteFunc(got, func(s health.Save) bool { return s.URL == "s3://writable/" }) // HoldUploads
			for i := range got {
				got[i].AgeMs -= got[i].AgeMs % 1000
				got[i].BehindMs -= got[i].BehindMs % 1000
			}
			require.Equal(t, want, got)
		}
		first := dialWriter(w, "a/", true)
		second := dialWriter(w, "b/", true)
		requireSaves()

		putRandom(w, first, "step-1", 1)
		putRandom(w, second, "step-1", 1)
		w.Flush()
		time.Sleep(5 * time.Second)
		release := w.HoldUploads()
		putRandom(w, second, "step-2", 1)
		time.Sleep(3 * time.Second)
		putRandom(w, second, "step-3", 1)
		time.Sleep(2 * time.Second)
		_, err := second.Delete(w.Ctx, []byte("step-1")) // This is no save.
		require.NoError(t, err)
		requireSaves(
			health.Save{URL: "s3://writable/b/", AgeMs: 2000, Bucket: "behind", BehindMs: 5000},
			health.Save{URL: "s3://writable/a/", AgeMs: 10000, Bucket: "complete"},
		)

		release()
		w.Flush()
		report, err := w.Admin.Report(w.Ctx)
		require.NoError(t, err)
		require.Equal(t, "complete", health.Saves(health.Backlogs(report)...)[0].Bucket)
	})
}
