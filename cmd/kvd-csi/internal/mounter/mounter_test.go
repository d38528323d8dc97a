package mounter

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/internal/base/compat"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestStartFromIncompatiblePlugin(t *testing.T) {
	m := &mounter{mounts: map[string]*entry{}}
	for _, version := range []uint32{0, compat.Protocol.Max + 1} {
		err := m.startLocked(ipc.Message{Kind: ipc.Start, ID: "id", Protocol: compat.Only(version)})
		require.ErrorIs(t, err, compat.ErrVersion)
		require.Empty(t, m.mounts)
	}
}
