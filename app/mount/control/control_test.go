package control

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReaddress(t *testing.T) {
	const want = `run kvctl --mount '/mnt/it'\''s' resolve "a", or kvctl --mount '/mnt/it'\''s' flush`
	got := Readdress(`run kvctl -n runs resolve "a", or kvctl flush`, "/mnt/it's")
	require.Equal(t, want, got)
	require.Equal(t, want, Readdress(got, "/mnt/it's"))
}

func TestFindRefusesOtherFileSystems(t *testing.T) {
	_, err := Find(t.TempDir())
	require.ErrorIs(t, err, errNoNode)
}
