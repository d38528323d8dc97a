package shm

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
)

// messages holds a sample of each message type and a function that decodes and re-encodes it.
var messages = []struct {
	name      string
	sample    []byte
	roundTrip func([]byte) ([]byte, error)
}{
	{name: "offer", sample: offer{host: "boot/mnt:[1]/pid:[2]"}.encode(), roundTrip: func(b []byte) ([]byte, error) {
		m, err := decodeOffer(b)
		return m.encode(), err
	}},
	{
		name: "answer",
		sample: answer{
			node:   1,
			boot:   2,
			token:  token{3},
			proof:  [proofSize]byte{4},
			path:   "/run/kvd/s",
			host:   "h",
			expiry: 5,
		}.encode(),
		roundTrip: func(b []byte) ([]byte, error) {
			m, err := decodeAnswer(b)
			return m.encode(), err
		},
	},
	{name: "attr", sample: attr{id: 1, size: 2, boot: 3}.encode(), roundTrip: func(b []byte) ([]byte, error) {
		m, err := decodeAttr(b)
		return m.encode(), err
	}},
	{name: "hello", sample: hello{token: token{1, 2}}.encode(), roundTrip: func(b []byte) ([]byte, error) {
		m, err := decodeHello(b)
		return m.encode(), err
	}},
	{
		name:   "welcome",
		sample: welcome{proof: [proofSize]byte{1}, tid: 7}.encode(),
		roundTrip: func(b []byte) ([]byte, error) {
			m, err := decodeWelcome(b)
			return m.encode(), err
		},
	},
	{name: "refusal", sample: refusal{code: refuseToken, text: "no"}.encode(), roundTrip: func(b []byte) ([]byte, error) {
		m, err := decodeRefusal(b)
		return m.encode(), err
	}},
	{name: "get region", sample: encodeGetRegion(9), roundTrip: func(b []byte) ([]byte, error) {
		id, err := decodeGetRegion(b)
		return encodeGetRegion(id), err
	}},
	{
		name:   "region",
		sample: regionReply{id: 1, known: true, size: 4096}.encode(),
		roundTrip: func(b []byte) ([]byte, error) {
			m, err := decodeRegionReply(b)
			return m.encode(), err
		},
	},
	{name: "drop", sample: drop{id: 1, count: 2}.encode(), roundTrip: func(b []byte) ([]byte, error) {
		m, err := decodeDrop(b)
		return m.encode(), err
	}},
}

func TestMessages(t *testing.T) {
	for _, m := range messages {
		t.Run(m.name, func(t *testing.T) {
			require.LessOrEqual(t, len(m.sample), maxMessage)
			got, err := m.roundTrip(m.sample)
			require.NoError(t, err)
			require.Equal(t, m.sample, got)
			for n := range m.sample {
				_, err := m.roundTrip(m.sample[:n])
				require.ErrorIs(t, err, rdma.ErrHandshake, "the first %d bytes", n)
			}
			_, err = m.roundTrip(append(bytes.Clone(m.sample), 0))
			require.ErrorIs(t, err, rdma.ErrHandshake, "trailing byte")
		})
	}
	long := refusal{text: string(bytes.Repeat([]byte("x"), 1000))}.encode()
	require.LessOrEqual(t, len(long), maxMessage)
	_, err := decodeRefusal(long)
	require.NoError(t, err)
	for _, path := range []string{
		"relative", "", "@abstract", "/zero\x00", "/" + string(bytes.Repeat([]byte("x"), MaxSocketPath)),
	} {
		_, err := decodeAnswer(answer{path: path}.encode())
		require.ErrorIs(t, err, rdma.ErrHandshake, "%q", path)
	}
}

// FuzzMessages checks that decoders never panic and that accepted messages round-trip.
func FuzzMessages(f *testing.F) {
	for i, m := range messages {
		f.Add(byte(i), m.sample)
	}
	f.Fuzz(func(t *testing.T, which byte, b []byte) {
		m := messages[int(which)%len(messages)]
		roundTrip, err := m.roundTrip(b)
		if err != nil {
			require.ErrorIs(t, err, rdma.ErrHandshake)
			return
		}
		// Region responses may not round-trip: any status other than 1 is re-encoded as 0.
		if m.name != "region" {
			require.Equal(t, b, roundTrip)
		}
	})
}
