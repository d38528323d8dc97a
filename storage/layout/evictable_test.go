package layout

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEvictableManifest(t *testing.T) {
	m := Manifest{Size: 15, ChunkSize: 10, ID: ValueID{1}, Receipts: []Receipt{{Owner: 1, Nonce: 7}, {Owner: 2, Nonce: 8}}}
	decoded, err := DecodeManifest(m.Encode())
	require.NoError(t, err)
	require.Equal(t, m, decoded)

	for name, damage := range map[string]func(*Manifest){
		"too few receipts":  func(m *Manifest) { m.Size = 21 },
		"too many receipts": func(m *Manifest) { m.Size = 10 },
		"no owner":          func(m *Manifest) { m.Receipts = make([]Receipt, 2) },
	} {
		damaged := m
		damage(&damaged)
		_, err := DecodeManifest(damaged.Encode())
		require.Error(t, err, name)
	}

	// A record that understates a size must not keep the chunk, which the quota would not count.
	last := m.EvictableChunk("key", 1)
	require.True(t, m.Names(last))
	m.Size--
	require.False(t, m.Names(last))
}
