package simnic

import (
	"testing"

	"github.com/kvd-io/kvd/rdma"
	"github.com/stretchr/testify/require"
)

// FuzzDecode checks that every input either fails with ErrHandshake or round-trips.
func FuzzDecode(f *testing.F) {
	f.Add(encodeWord(kindOffer, 1))
	f.Add(encodeWord(kindAttr, 2))
	f.Add(answer{nonce: 1, boot: 2, token: 3, target: "n1"}.encode())
	f.Add(answer{}.encode())
	f.Add([]byte("knic"))
	f.Fuzz(func(t *testing.T, msg []byte) {
		if nonce, err := decodeWord(kindOffer, msg); err != nil {
			require.ErrorIs(t, err, rdma.ErrHandshake)
		} else {
			require.Equal(t, msg, encodeWord(kindOffer, nonce))
		}
		if key, err := decodeWord(kindAttr, msg); err != nil {
			require.ErrorIs(t, err, rdma.ErrHandshake)
		} else {
			require.Equal(t, msg, encodeWord(kindAttr, key))
		}
		if a, err := decodeAnswer(msg); err != nil {
			require.ErrorIs(t, err, rdma.ErrHandshake)
		} else {
			require.Equal(t, msg, a.encode())
		}
	})
}

func TestDecodeRefuses(t *testing.T) {
	good := answer{nonce: 1, boot: 2, token: 3, target: "n1"}.encode()
	for n := range good {
		_, err := decodeAnswer(good[:n])
		require.ErrorIs(t, err, rdma.ErrHandshake, "cut to %d bytes", n)
	}
	_, err := decodeAnswer(encodeWord(kindOffer, 1))
	require.ErrorIs(t, err, rdma.ErrHandshake, "an offer must not decode as an answer")
	other := append([]byte(nil), good...)
	other[headerLen-1]++
	_, err = decodeAnswer(other)
	require.ErrorContains(t, err, "version 2, want 1")
}
