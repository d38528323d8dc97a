//go:build e2e

package mount

import (
	"encoding/binary"
	"fmt"
	"os/exec"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// safetensorsOfOnes returns a file with one tensor of the given number of bytes, which are all 1.
func safetensorsOfOnes(size int) []byte {
	header := fmt.Sprintf(`{"weight":{"dtype":"U8","shape":[%d],"data_offsets":[0,%[1]d]}}`, size)
	length := binary.LittleEndian.AppendUint64(nil, uint64(len(header)))
	return slices.Concat(length, []byte(header), slices.Repeat([]byte{1}, size))
}

func TestMappedCheckpointOutlivesItsName(t *testing.T) {
	testutil.Slow(t)
	const size = 64 * mib // more than is read ahead
	model := safetensorsOfOnes(size)
	run := func(t *testing.T, args ...string) {
		cmd := exec.Command(python, append([]string{"testdata/mapped.py"}, args...)...)
		cmd.Stderr = t.Output()
		out, err := cmd.Output()
		require.NoError(t, err)
		require.Equal(t, strconv.Itoa(size), string(out))
	}
	for _, action := range []string{"delete", "replace"} {
		t.Run(action+"/no cluster", func(t *testing.T) {
			b := newBucket(t)
			b.Put("step-1/model.safetensors", model)
			run(t, action, b.mount("", "--writable").path("step-1"))
			require.Less(t, len(b.objects()["step-1/model.safetensors"]), size)
		})
		t.Run(action+"/cluster", func(t *testing.T) {
			m := newTeam(t)
			m.bucket.Put("runs/run-42/step-1/model.safetensors", model)
			run(t, action, m.mountJob("run-42").path("step-1"), kvctlBin, m.endpoints(), "flush", guideURL+"/run-42")
		})
	}
}
