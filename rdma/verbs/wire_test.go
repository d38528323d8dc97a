package verbs

import (
	"encoding/binary"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

func someOffer() offer { return offer{nonce: nonce{1, 2, 3}, token: nonce{4}} }

func someAnswer() answer {
	return answer{
		nonce:  nonce{1, 2, 3},
		token:  nonce{4},
		node:   7,
		boot:   9,
		fabric: fabric{104, 3, 14, 6},
		ports: []portInfo{
			{
				device:   "mlx5_0",
				number:   1,
				deviceID: 3,
				active:   true,
				kind:     kindExchange,
				link:     ibv.LinkEthernet,
				speed:    400e9,
				pkey:     0x8001,
				gids:     []wireGID{v2("10.0.0.1/24"), v2("fe80::9/64")},
			},
			{device: "siw0", number: 2, state: rdma.PortUnavailable, kind: kindCM},
		},
	}
}

func someSide() side {
	return side{
		qpn:   17,
		psn:   0xabcdef,
		lid:   5,
		mtu:   ibv.MTU1024,
		depth: 16,
		addr:  gidOf("fe80::1"),
		extra: []byte("token"),
	}
}

func someRailOffer() railOffer {
	return railOffer{
		token:    nonce{4},
		slot:     1,
		serial:   2,
		deviceID: 3,
		port:     1,
		gid:      v2("10.0.0.1/24"),
		wantKeys: true,
		side:     someSide(),
	}
}

func someRailAnswer() railAnswer {
	return railAnswer{side: someSide(), keys: []regionKey{{1, 2}, {3, 4}}}
}

func someAttr() attr {
	return attr{id: 7, boot: 9, addr: 1 << 40, length: 4096, keys: []attrKey{{1, 2}, {3, 4}}}
}

func TestWireRoundTrip(t *testing.T) {
	o, err := decodeOffer(someOffer().encode())
	require.NoError(t, err)
	require.Equal(t, someOffer(), o)
	a, err := decodeAnswer(someAnswer().encode())
	require.NoError(t, err)
	require.Equal(t, someAnswer(), a)
	ro, err := decodeRailOffer(someRailOffer().encode())
	require.NoError(t, err)
	require.Equal(t, someRailOffer(), ro)
	for _, want := range []railAnswer{someRailAnswer(), {noRoute: "network is unreachable"}} {
		ra, err := decodeRailAnswer(want.encode())
		require.NoError(t, err)
		require.Equal(t, want, ra)
	}
	r, err := decodeAttr(someAttr().encode())
	require.NoError(t, err)
	require.Equal(t, someAttr(), r)
}

func TestWireInvalidMessages(t *testing.T) {
	offerWith := func(change func(*railOffer)) []byte {
		o := someRailOffer()
		change(&o)
		return o.encode()
	}
	version := func(b []byte, magic string) []byte {
		binary.LittleEndian.PutUint16(b[len(magic):], protocolVersion+1)
		return b
	}
	manyGIDs := answer{ports: []portInfo{{gids: make([]wireGID, maxGIDChoices+1)}}}
	for _, c := range []struct {
		name string
		err  error
		want string
	}{
		{
			name: "version",
			err:  second(decodeOffer(version(someOffer().encode(), offerMagic))),
			want: "protocol version 4, want 3",
		},
		{
			name: "version of an answer",
			err:  second(decodeAnswer(version(someAnswer().encode(), answerMagic))),
			want: "protocol version 4, want 3",
		},
		{
			name: "version of an attr",
			err:  second(decodeAttr(version(someAttr().encode(), attrMagic))),
			want: "protocol version 4, want 3",
		},
		{
			name: "queue pair number",
			err: second(decodeRailOffer(offerWith(func(s *railOffer) {
				s.qpn = 1 << 24
			}))),
			want: "must each fit in 24 bits",
		},
		{
			name: "packet number",
			err: second(decodeRailOffer(offerWith(func(s *railOffer) {
				s.psn = 1 << 24
			}))),
			want: "must each fit in 24 bits",
		},
		{name: "MTU", err: second(decodeRailOffer(offerWith(func(s *railOffer) { s.mtu = 6 }))), want: "path MTU code 6"},
		{name: "depth", err: second(decodeRailOffer(offerWith(func(s *railOffer) { s.depth = 0 }))), want: "READ depth 0"},
		{
			name: "extra too long",
			err: second(decodeRailOffer(offerWith(func(s *railOffer) {
				s.extra = make([]byte, maxExtra+1)
			}))),
			want: "65 bytes, want at most 64",
		},
		{name: "slot", err: second(decodeRailOffer(offerWith(func(s *railOffer) { s.slot = maxRails }))), want: "slot 8"},
		{
			name: "too many ports",
			err:  second(decodeAnswer(answer{ports: make([]portInfo, maxPorts+1)}.encode())),
			want: "65 ports, want at most 64",
		},
		{name: "too many GIDs", err: second(decodeAnswer(manyGIDs.encode())), want: "5 GIDs, want at most 4"},
		{name: "address that wraps", err: second(decodeAttr(attr{addr: ^uint64(0), length: 2}.encode())), want: "overflows"},
		{name: "trailing bytes", err: second(decodeAttr(append(someAttr().encode(), 0))), want: "1 trailing bytes"},
		{name: "another provider", err: second(decodeOffer([]byte("kvdshm-o and more"))), want: "bad magic"},
	} {
		require.ErrorIs(t, c.err, rdma.ErrHandshake, c.name)
		require.ErrorContains(t, c.err, c.want, c.name)
	}
}

func second[T any](_ T, err error) error { return err }

// FuzzWire checks that every input either fails with ErrHandshake or round-trips.
func FuzzWire(f *testing.F) {
	f.Add(someOffer().encode())
	f.Add(someAnswer().encode())
	f.Add(someRailOffer().encode())
	f.Add(someRailAnswer().encode())
	f.Add(someAttr().encode())
	f.Add([]byte(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		roundTrip(t, b, decodeOffer)
		roundTrip(t, b, decodeAnswer)
		roundTrip(t, b, decodeRailOffer)
		roundTrip(t, b, decodeRailAnswer)
		roundTrip(t, b, decodeAttr)
	})
}

func roundTrip[M interface{ encode() []byte }](t *testing.T, b []byte, decode func([]byte) (M, error)) {
	m, err := decode(b)
	if err != nil {
		require.ErrorIs(t, err, rdma.ErrHandshake)
		return
	}
	require.Equal(t, b, m.encode())
}

func TestMessages(t *testing.T) {
	for _, m := range []message{msgHello, msgBye} {
		got, value := parseMessage(m.with(uint32(byeRail)))
		require.Equal(t, m, got)
		require.Equal(t, byeRail, bye(value))
	}
}
