package shm

import (
	"fmt"
	"sync/atomic"
	"unsafe"

	"github.com/kvd-io/kvd/rdma"
)

// A client checks two read-only status pages to decide whether the data it copied is valid.
//
// Each server process has one liveness page:
//
//	offset  0  u64  livenessMagic
//	        8  u64  random process identifier
//	       64  u32  liveness word: the owner's thread ID, or ownerDied after the process exits
//
// Each connection has one connection page:
//
//	offset  0  u64  connMagic
//	        8  u64  process identifier, matching the liveness page
//	       16  u64  node ID
//	       24  u64  boot ID
//	       32  u64  the number of slots for lent files, or zero if the server takes none
//	       64  u64  state: the number of revoked regions, or stateEnded|reason once closed
//
// The mutable words have their own cache line.
const (
	pageSize      = 4096
	livenessMagic = 0x6b76642d64656164
	connMagic     = 0x6b76642d636f6e6e

	offMagic   = 0
	offProcess = 8
	offNode    = 16
	offBoot    = 24
	offSlots   = 32
	offWord    = 64

	// ownerDied is the kernel's FUTEX_OWNER_DIED.
	ownerDied = 0x40000000

	stateEnded uint64 = 1 << 63
)

// Reasons for the end of a connection, in the low bits of the connection page's state word.
const (
	endRevoked uint64 = iota + 1
	endDomain
	endTarget
	endProtocol
	endStuck
	endGone
)

// endError converts the state of a closed connection to an error.
func endError(state uint64) error {
	switch state &^ stateEnded {
	case endRevoked:
		return fmt.Errorf("%w: shm: server closed the connection; the client must open a new session", rdma.ErrRevoked)
	case endDomain:
		return fmt.Errorf("%w: shm: server closed the namespace; the client must open a new session", rdma.ErrRevoked)
	case endTarget:
		return fmt.Errorf("%w: shm: server is shutting down", rdma.ErrRevoked)
	case endProtocol:
		return fmt.Errorf("%w: shm: server received a malformed message", rdma.ErrHandshake)
	case endStuck:
		return fmt.Errorf("%w: shm: server closed the connection because the client stopped reading", rdma.ErrConnLost)
	default:
		return fmt.Errorf("%w: shm: the server ended the connection, reason %d", rdma.ErrConnLost, state&^stateEnded)
	}
}

func wordAt(page []byte, off int) *uint64 { return (*uint64)(unsafe.Pointer(&page[off])) }

func load64(page []byte, off int) uint64     { return atomic.LoadUint64(wordAt(page, off)) }
func store64(page []byte, off int, v uint64) { atomic.StoreUint64(wordAt(page, off), v) }

func livenessWord(page []byte) *uint32 { return (*uint32)(unsafe.Pointer(&page[offWord])) }

// checkPages verifies that the status pages belong to the server that issued the handshake answer.
func checkPages(liveness, conn []byte, a answer, tid uint32) error {
	bad := func(what string, got, want uint64) error {
		return fmt.Errorf("%w: shm: %s is %#x, want %#x: the socket belongs to a different server",
			rdma.ErrHandshake, what, got, want)
	}
	if got := load64(liveness, offMagic); got != livenessMagic {
		return bad("liveness page magic", got, livenessMagic)
	}
	if got := load64(conn, offMagic); got != connMagic {
		return bad("connection page's magic", got, connMagic)
	}
	if got, want := load64(conn, offProcess), load64(liveness, offProcess); got != want {
		return bad("process identifier in the connection page", got, want)
	}
	if got := load64(conn, offNode); got != a.node {
		return bad("node id", got, a.node)
	}
	if got := load64(conn, offBoot); got != a.boot {
		return bad("boot id", got, a.boot)
	}
	if tid == 0 || tid&ownerDied != 0 {
		return fmt.Errorf("%w: shm: invalid server thread id %#x", rdma.ErrHandshake, tid)
	}
	return nil
}
