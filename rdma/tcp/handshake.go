package tcp

import (
	"encoding/binary"
	"fmt"

	"github.com/kvd-io/kvd/rdma"
)

// tokenSize is the length in bytes of the random, single-use token issued by Accept.
const tokenSize = 32

type token [tokenSize]byte

// The offer and answer messages are exchanged over gRPC. The hello and welcome messages start the
// TCP connection. Each has its own magic number, so that a misdirected message is rejected.
var (
	offerMagic   = [4]byte{'k', 't', 'c', 'O'}
	answerMagic  = [4]byte{'k', 't', 'c', 'A'}
	helloMagic   = [8]byte{'k', 'v', 'd', '-', 't', 'c', 'p', '\n'}
	welcomeMagic = [8]byte{'k', 'v', 'd', '-', 'o', 'k', '\r', '\n'}
)

const (
	offerSize       = 8
	answerFixedSize = 57
	helloSize       = 48
	welcomeSize     = 40
	maxAddrs        = 16
	maxAddrLen      = 255
	maxNameLen      = 255

	flagAuxiliary = 0x01 // of an offer
	flagTLS       = 0x01 // of an answer
)

// offer is a client's connection request.
type offer struct {
	auxiliary bool // the client can do without the connection
}

func (o offer) encode() []byte {
	b := make([]byte, 0, offerSize)
	b = append(b, offerMagic[:]...)
	b = binary.LittleEndian.AppendUint16(b, protocolVersion)
	var flags uint16
	if o.auxiliary {
		flags |= flagAuxiliary
	}
	return binary.LittleEndian.AppendUint16(b, flags)
}

func decodeOffer(b []byte) (offer, error) {
	if len(b) != offerSize || [4]byte(b) != offerMagic {
		return offer{}, fmt.Errorf("%w: tcp: malformed connection request (%d bytes)", rdma.ErrHandshake, len(b))
	}
	if v := binary.LittleEndian.Uint16(b[4:]); v != protocolVersion {
		return offer{}, fmt.Errorf("%w: tcp: protocol version mismatch: client %d, server %d; upgrade the older side",
			rdma.ErrHandshake, v, protocolVersion)
	}
	flags := binary.LittleEndian.Uint16(b[6:])
	return offer{auxiliary: flags&flagAuxiliary != 0}, nil
}

// answer is the target's reply to a client's connection request. It holds the target's addresses
// and identity, and a single-use token that authenticates the client.
type answer struct {
	tls    bool
	nodeID uint64
	bootID uint64
	token  token
	addrs  []string // the target's addresses, in order of preference
	name   string   // TLS server name to verify; empty means the dialed host
}

func (a *answer) encode() []byte {
	b := make([]byte, 0, answerFixedSize+32*len(a.addrs))
	b = append(b, answerMagic[:]...)
	b = binary.LittleEndian.AppendUint16(b, protocolVersion)
	var flags uint16
	if a.tls {
		flags |= flagTLS
	}
	b = binary.LittleEndian.AppendUint16(b, flags)
	b = binary.LittleEndian.AppendUint64(b, a.nodeID)
	b = binary.LittleEndian.AppendUint64(b, a.bootID)
	b = append(b, a.token[:]...)
	b = append(b, byte(len(a.addrs)))
	for _, addr := range a.addrs {
		b = append(b, byte(len(addr)))
		b = append(b, addr...)
	}
	b = append(b, byte(len(a.name)))
	return append(b, a.name...)
}

func decodeAnswer(b []byte) (*answer, error) {
	if len(b) < answerFixedSize || [4]byte(b) != answerMagic {
		return nil, fmt.Errorf("%w: tcp: malformed connection parameters (%d bytes)", rdma.ErrHandshake, len(b))
	}
	if v := binary.LittleEndian.Uint16(b[4:]); v != protocolVersion {
		return nil, fmt.Errorf("%w: tcp: protocol version mismatch: server %d, client %d; upgrade the older side",
			rdma.ErrHandshake, v, protocolVersion)
	}
	flags := binary.LittleEndian.Uint16(b[6:])
	if flags&^flagTLS != 0 {
		return nil, fmt.Errorf("%w: tcp: unknown connection flags %#x (supported: %#x)", rdma.ErrHandshake, flags, flagTLS)
	}
	a := &answer{
		tls:    flags&flagTLS != 0,
		nodeID: binary.LittleEndian.Uint64(b[8:]),
		bootID: binary.LittleEndian.Uint64(b[16:]),
		token:  token(b[24:]),
	}
	count, rest := int(b[56]), b[answerFixedSize:]
	if count == 0 || count > maxAddrs {
		return nil, fmt.Errorf("%w: tcp: server advertised %d addresses, want 1 to %d", rdma.ErrHandshake, count, maxAddrs)
	}
	for range count + 1 {
		if len(rest) == 0 || len(rest) < 1+int(rest[0]) {
			return nil, fmt.Errorf("%w: tcp: server sent truncated connection parameters", rdma.ErrHandshake)
		}
		n := 1 + int(rest[0])
		a.addrs = append(a.addrs, string(rest[1:n]))
		rest = rest[n:]
	}
	a.addrs, a.name = a.addrs[:count], a.addrs[count]
	if len(rest) != 0 {
		return nil, fmt.Errorf("%w: tcp: %d trailing bytes in connection parameters", rdma.ErrHandshake, len(rest))
	}
	return a, nil
}

// encodeHello returns the client's first message on the socket.
func encodeHello(t token) []byte {
	b := make([]byte, 0, helloSize)
	b = append(b, helloMagic[:]...)
	b = binary.LittleEndian.AppendUint16(b, protocolVersion)
	b = append(b, make([]byte, 6)...)
	return append(b, t[:]...)
}

// decodeHello parses the client's first message on the socket. If the magic matches, it returns the
// version even on error, so that the target can report a mismatch.
func decodeHello(b []byte) (t token, version uint16, err error) {
	if len(b) == helloSize && b[0] == 0x16 && b[1] == 3 {
		return token{}, 0, fmt.Errorf("%w: tcp: client uses TLS, but TLS is disabled on this server", rdma.ErrHandshake)
	}
	if len(b) != helloSize || [8]byte(b) != helloMagic {
		return token{}, 0, fmt.Errorf("%w: tcp: peer is not a kvd client (it sent %q)", rdma.ErrHandshake, b[:min(len(b), 8)])
	}
	version = binary.LittleEndian.Uint16(b[8:])
	if version != protocolVersion {
		return token{}, version, fmt.Errorf("%w: tcp: protocol version mismatch: client %d, server %d; "+
			"upgrade the older side", rdma.ErrHandshake, version, protocolVersion)
	}
	return token(b[16:]), version, nil
}

// Status codes of a welcome message.
const (
	welcomeOK      = 0
	welcomeVersion = 1
	welcomeToken   = 2
)

// welcome is the target's reply to the client's hello message.
type welcome struct {
	status       uint16
	nodeID       uint64
	bootID       uint64
	maxReadBytes uint64
}

func (w welcome) encode() []byte {
	b := make([]byte, 0, welcomeSize)
	b = append(b, welcomeMagic[:]...)
	b = binary.LittleEndian.AppendUint16(b, protocolVersion)
	b = binary.LittleEndian.AppendUint16(b, w.status)
	b = binary.LittleEndian.AppendUint32(b, 0)
	b = binary.LittleEndian.AppendUint64(b, w.nodeID)
	b = binary.LittleEndian.AppendUint64(b, w.bootID)
	return binary.LittleEndian.AppendUint64(b, w.maxReadBytes)
}

func decodeWelcome(b []byte) (welcome, error) {
	if len(b) != welcomeSize || [8]byte(b) != welcomeMagic {
		return welcome{}, fmt.Errorf("%w: tcp: peer is not a kvd node (it sent %q)", rdma.ErrHandshake, b[:min(len(b), 8)])
	}
	w := welcome{
		status:       binary.LittleEndian.Uint16(b[10:]),
		nodeID:       binary.LittleEndian.Uint64(b[16:]),
		bootID:       binary.LittleEndian.Uint64(b[24:]),
		maxReadBytes: binary.LittleEndian.Uint64(b[32:]),
	}
	version := binary.LittleEndian.Uint16(b[8:])
	switch {
	case version != protocolVersion || w.status == welcomeVersion:
		return welcome{}, fmt.Errorf("%w: tcp: protocol version mismatch: server %d, client %d; upgrade the older side",
			rdma.ErrHandshake, version, protocolVersion)
	case w.status == welcomeToken:
		return welcome{}, fmt.Errorf("%w: tcp: server rejected the single-use connection token (already used, "+
			"expired or issued before a restart)", rdma.ErrRevoked)
	case w.status != welcomeOK:
		return welcome{}, fmt.Errorf("%w: tcp: handshake status is %d, want %d", rdma.ErrHandshake, w.status, welcomeOK)
	}
	return w, nil
}

// attrSize is the size of a region descriptor. The descriptor only guards against mixing up
// providers or regions. Access control comes from the connection's domain.
const attrSize = 16

var attrMagic = [4]byte{'k', 't', 'c', 'R'}

func encodeAttr(id rdma.RegionID, length uint64) []byte {
	b := make([]byte, 0, attrSize)
	b = append(b, attrMagic[:]...)
	b = binary.LittleEndian.AppendUint32(b, uint32(id))
	return binary.LittleEndian.AppendUint64(b, length)
}

func checkAttr(b []byte, id rdma.RegionID) error {
	if len(b) != attrSize || [4]byte(b) != attrMagic {
		return fmt.Errorf("%w: tcp: region %d: malformed region descriptor (%d bytes)", rdma.ErrAccess, id, len(b))
	}
	if got := rdma.RegionID(binary.LittleEndian.Uint32(b[4:])); got != id {
		return fmt.Errorf("%w: tcp: add region %d: the given descriptor belongs to region %d", rdma.ErrAccess, id, got)
	}
	return nil
}
