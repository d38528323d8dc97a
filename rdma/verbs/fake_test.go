//go:build cgo && !rdmaguest

package verbs

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/test/framework/fakeverbs"
)

const fakeDevices = 8

// TestFakeDevices runs its subtests on a fake libibverbs. Each starts on a host whose devices are
// isolated InfiniBand rails.
func TestFakeDevices(t *testing.T) {
	fakeverbs.Run(t, func(host *fakeverbs.Host) {
		for _, test := range fakeTests {
			host.Reset(fakeverbs.Rails(fakeDevices)...)
			t.Run(test.name, func(t *testing.T) { test.run(t, host) })
			require.Zero(t, ibv.Live(), "%s leaked verbs objects", test.name)
		}
	})
}
