package simnic

import (
	"encoding/binary"
	"fmt"

	"github.com/kvd-io/kvd/rdma"
)

// Handshake messages are encoded like those of a real transport, so that callers treat them as
// opaque and tests can corrupt them.
//
//	offer  "knic" 'O' version  nonce u64
//	answer "knic" 'A' version  nonce u64  boot u64  token u64  target name
//	attr   "knic" 'R' version  key u64
const (
	magic       = "knic"
	wireVersion = 1
	headerLen   = len(magic) + 2

	kindOffer = 'O'
	kindAttr  = 'R'
)

func header(kind byte) []byte { return append([]byte(magic), kind, wireVersion) }

func body(kind byte, msg []byte) ([]byte, error) {
	if len(msg) < headerLen || string(msg[:len(magic)]) != magic || msg[len(magic)] != kind {
		return nil, fmt.Errorf("%w: %d-byte message is not a simnic message of kind %c", rdma.ErrHandshake, len(msg), kind)
	}
	if v := msg[len(magic)+1]; v != wireVersion {
		return nil, fmt.Errorf("%w: simnic message of version %d, want %d", rdma.ErrHandshake, v, wireVersion)
	}
	return msg[headerLen:], nil
}

// encodeWord returns an offer or an attr, whose body is one number.
func encodeWord(kind byte, word uint64) []byte {
	return binary.BigEndian.AppendUint64(header(kind), word)
}

func decodeWord(kind byte, msg []byte) (uint64, error) {
	b, err := body(kind, msg)
	if err != nil {
		return 0, err
	}
	if len(b) != 8 {
		return 0, fmt.Errorf("%w: simnic message of kind %c with a body of %d bytes, want 8", rdma.ErrHandshake, kind, len(b))
	}
	return binary.BigEndian.Uint64(b), nil
}

type answer struct {
	nonce, boot, token uint64
	target             string
}

func (a answer) encode() []byte {
	b := header('A')
	b = binary.BigEndian.AppendUint64(b, a.nonce)
	b = binary.BigEndian.AppendUint64(b, a.boot)
	b = binary.BigEndian.AppendUint64(b, a.token)
	b = append(b, byte(len(a.target)))
	return append(b, a.target...)
}

func decodeAnswer(msg []byte) (answer, error) {
	b, err := body('A', msg)
	if err != nil {
		return answer{}, err
	}
	if len(b) < 25 || len(b) != 25+int(b[24]) {
		return answer{}, fmt.Errorf("%w: simnic answer has invalid body length %d", rdma.ErrHandshake, len(b))
	}
	return answer{
		nonce:  binary.BigEndian.Uint64(b),
		boot:   binary.BigEndian.Uint64(b[8:]),
		token:  binary.BigEndian.Uint64(b[16:]),
		target: string(b[25:]),
	}, nil
}
