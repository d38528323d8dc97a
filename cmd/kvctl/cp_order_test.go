package main

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// TestCopyOverEqualFilesKeepsTheOrder copies checkpoints over a directory that has some of their files already,
// in any order, as an older checkpoint or an interrupted copy leaves it.
func TestCopyOverEqualFilesKeepsTheOrder(t *testing.T) {
	withShell(t, func(t *testing.T, sh shell) {
		rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		const in = "-n s3://b/run "
		names := []string{"b", "c", "a", "DONE"}
		version := func(key string) uint64 {
			var info struct{ Version uint64 }
			require.NoError(t, json.Unmarshal([]byte(sh.run(in+"stat -o json "+key)), &info))
			return info.Version
		}
		for round := range 20 {
			src := fmt.Sprintf("step-%d/", round)
			dst := fmt.Sprintf("best-%d/", round)
			for _, i := range rng.Perm(len(names)) {
				sh.run(fmt.Sprint(in, "put ", dst, names[i], " ", rng.IntN(4)/3))
			}
			for _, name := range names {
				sh.run(in + "put " + src + name + " 0")
			}
			if round%2 == 0 {
				sh.run(in + "mv --prefix " + src + " " + dst)
			} else {
				sh.run(in + "cp --prefix " + src + " " + dst)
				require.Contains(t, sh.run(in+"cp --prefix "+src+" "+dst), "4 unchanged")
			}
			var versions []uint64
			for _, name := range names {
				versions = append(versions, version(dst+name))
			}
			require.True(t, slices.IsSorted(versions), "%s in %s have the versions %d", names, dst, versions)
		}
	})
}
