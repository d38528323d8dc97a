package simnic

import (
	"encoding/binary"
	"testing"
	"time"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/rdmatest"
	"github.com/kvd-io/kvd/test/framework/testutil"
	"github.com/stretchr/testify/require"
)

// factory configures the conformance suite to use a fabric with two hosts.
func factory(cfg Config) rdmatest.Factory {
	newRig := func(tb testing.TB, acceptTimeout time.Duration) rdmatest.Rig {
		cfg := cfg
		cfg.AcceptTimeout = acceptTimeout
		f, err := New(cfg)
		require.NoError(tb, err)
		tb.Cleanup(f.Close)
		target, err := f.Host("server").NewTarget(rdma.TargetConfig{NodeID: 1, BootID: 7})
		require.NoError(tb, err)
		initiator, err := f.Host("client").NewInitiator(rdma.InitiatorConfig{})
		require.NoError(tb, err)
		return rdmatest.Rig{Target: target, Initiator: initiator, Suspend: func() func() { return f.Suspend("server") }}
	}
	return rdmatest.Factory{
		New:         func(tb testing.TB) rdmatest.Rig { return newRig(tb, testutil.WaitTimeout) },
		NewExpiring: func(tb testing.TB) rdmatest.Rig { return newRig(tb, 50*time.Millisecond) },
		ForgeAnswers: func(good []byte) [][]byte {
			var forged [][]byte
			for field := range 3 { // corrupt the nonce, boot ID and token in turn
				b := append([]byte(nil), good...)
				at := headerLen + 8*field
				binary.BigEndian.PutUint64(b[at:], binary.BigEndian.Uint64(b[at:])+1)
				forged = append(forged, b)
			}
			return append(forged, append(append([]byte(nil), good...), 0))
		},
	}
}

func TestConformance(t *testing.T) {
	testutil.Slow(t) // under -short, TestConformanceWithDelays covers the same suite
	rdmatest.Run(t, factory(Config{Seed: 1}))
}

// TestConformanceWithDelays runs the suite with delays and torn READs.
func TestConformanceWithDelays(t *testing.T) {
	const us = time.Microsecond
	rdmatest.Run(t, factory(Config{
		Seed:      2,
		TearOneIn: 1,
		Delay:     Range{Max: 20 * us},
		Gap:       Range{Max: us},
		Return:    Range{Max: 20 * us},
		Pause:     Range{Max: us},
	}))
}

func BenchmarkRead(b *testing.B) { rdmatest.Benchmark(b, factory(Config{Seed: 1})) }
