package nemesis

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/jepsen/history"
)

func TestWrongHealthIsRecorded(t *testing.T) {
	n := startFakeNodes(t).Nodes[0]
	var f history.Fault
	require.Error(t, checkHealth(t.Context(), n, &f, func() error { return errWrongHealth }))
	require.NotEmpty(t, f.WrongHealth)

	f = history.Fault{}
	require.Error(t, checkHealth(t.Context(), n, &f, func() error {
		_, err := n.Kill()
		require.NoError(t, err)
		return errWrongHealth
	}))
	require.Empty(t, f.WrongHealth, "a node that is down reports nothing")
}
