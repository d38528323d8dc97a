package ibv

import (
	"slices"
	"testing"
	"testing/fstest"
)

func TestKernelDeviceNamesOmitEFA(t *testing.T) {
	got := kernelDeviceNames(fstest.MapFS{
		"mlx5_0/node_type":    {Data: []byte("1: CA\n")},
		"rdmap16s0/node_type": {Data: []byte("7: unspecified\n")},
		"siw0/node_type":      {Data: []byte("4: RNIC\n")},
	})
	if want := []string{"mlx5_0", "siw0"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
