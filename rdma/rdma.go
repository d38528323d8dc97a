package rdma

import (
	"context"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/internal/base/tcpinfo"
)

// RegionID identifies a region within a Domain. Region 0 is ControlRegion; the others hold the
// namespace's data. IDs are at most MaxRegionID.
//
// A connection keeps what it has learned about an ID. Before a server registers another region under
// the same ID, it must therefore close every Endpoint that existed while the old one was registered.
type RegionID uint32

// ControlRegion holds the node's control records.
const ControlRegion RegionID = 0

// Peer describes the client of a connection. It is not a credential.
type Peer struct {
	Name    string // self-reported client name
	Session string // session ID for logs; never the session secret
}

// Provider is a transport implementation: shm, tcp, verbs or simnic.
type Provider interface {
	// Name returns the name used in flags, logs and metrics.
	Name() string
	// NewTarget starts the server side. It returns ErrUnsupported if the transport is unavailable
	// on this host.
	NewTarget(cfg TargetConfig) (Target, error)
	// NewInitiator starts the client side.
	NewInitiator(cfg InitiatorConfig) (Initiator, error)
}

// DeviceFinder is implemented by providers that need an RDMA device.
type DeviceFinder interface {
	// HasDevice reports whether the host has a device of a supported kind that the settings do not
	// exclude, whether or not it works. It opens no device.
	HasDevice() bool
}

// TargetConfig holds the server settings common to all providers. Transport-specific settings are
// fields of the Provider.
type TargetConfig struct {
	NodeID uint64
	BootID uint64 // random; changes on every start
	Logger *slog.Logger
}

// InitiatorConfig holds the client settings common to all providers.
type InitiatorConfig struct {
	Logger *slog.Logger
	// ConnectTimeout bounds a Connect whose context has no earlier deadline.
	ConnectTimeout time.Duration
}

// Target is the server side of a provider. It is safe for concurrent use.
type Target interface {
	// NewDomain creates a protection domain. The name is used in logs.
	NewDomain(name string) (Domain, error)
	// Stats returns totals across all domains.
	Stats() TargetStats
	// Close revokes all connections and deregisters all regions, but does not free their memory. It
	// is idempotent.
	Close() error
}

// TargetStats counts the work done by a target. Transports that bypass the target's CPU (shm and
// verbs) report only connections.
type TargetStats struct {
	Connections int64  // currently open
	Accepted    uint64 // total connections accepted
	Refused     uint64 // queue pairs refused because of a configured limit
	Reads       uint64 // READs served
	Queries     uint64 // server-side lookups served; see Querier
	Bytes       uint64 // response bytes for READs and server-side lookups
}

// Domain is a protection domain: a set of regions and the connections allowed to read them.
type Domain interface {
	// Register exposes m read-only under an unused id. It returns an opaque region descriptor
	// (attr), which an authorized client passes to Conn.AddRegion. m must not be freed until
	// Deregister returns.
	Register(id RegionID, m *Memory) (attr []byte, err error)
	// Deregister revokes access to a region. READs of the region fail once it returns, except where
	// the provider documents otherwise, as shm does for existing mappings.
	Deregister(id RegionID) error
	// Accept processes a client's connection request (the offer) and returns the reply (the answer)
	// that the client passes to Dial.Connect. ctx applies only to this call. ep is nil if the offer
	// belongs to an existing connection; see Binder.
	Accept(ctx context.Context, peer Peer, offer []byte) (answer []byte, ep Endpoint, err error)
	// Close revokes the domain's connections and deregisters its regions. It is idempotent.
	Close() error
}

// Endpoint is the target's end of one connection.
type Endpoint interface {
	// Close revokes the connection: READs posted after it returns fail. It is idempotent.
	Close() error
	// Done returns a channel that is closed when the connection ends, or when the client fails to
	// connect within the provider's accept timeout.
	Done() <-chan struct{}
}

// Initiator is the client side of a provider.
type Initiator interface {
	// Prepare starts a connection attempt. It returns ErrUnsupported if the transport is
	// unavailable on this host.
	Prepare(ctx context.Context) (Dial, error)
	// Close closes all connections. It is idempotent.
	Close() error
}

// Dial is a connection attempt. The caller must call either Connect or Abort exactly once.
type Dial interface {
	// Offer returns the message to pass to Domain.Accept on the target.
	Offer() []byte
	// Connect completes the connection with Accept's answer.
	Connect(ctx context.Context, answer []byte) (Conn, error)
	Abort()
}

// Conn reads the regions of one Domain. It does not survive a restart of the target. It is safe for
// concurrent use.
type Conn interface {
	// AddRegion enables READs of a region, given its length in bytes and the region descriptor
	// returned by Domain.Register. Adding a region twice is a no-op.
	AddRegion(id RegionID, length uint64, attr []byte) error
	// HasRegion reports whether the region has been added.
	HasRegion(id RegionID) bool
	// Post starts b.Reads and takes ownership of b until it completes. All errors are reported
	// through the batch.
	Post(b *Batch)
	// Done returns a channel that is closed when the connection ends. Err then returns the cause.
	Done() <-chan struct{}
	Err() error
	// Synchronous reports whether Post completes the batch before returning, as with shared memory.
	// Callers gain nothing from coalescing READs on such a connection.
	Synchronous() bool
	// Close fails outstanding batches with ErrClosed and releases the connection. Afterwards Err
	// returns ErrClosed, unless the connection had already failed. Close is idempotent.
	Close() error
}

// Querier is implemented by connections whose target serves READs in software and can therefore run
// a whole lookup in one round trip. Such a lookup request is called a query, and is opaque to this
// package. A READ of control records that is posted after a query executes after it, and so
// is at least as recent as the lookup.
type Querier interface {
	// PostQuery starts a query and does not retain the query slice. The response is stored in
	// b.Reads[0].Dst and its length in b.Reads[0].N; Region and Offset are ignored. If the response
	// does not fit, the batch fails with ErrExhausted.
	//
	// The query may be held back until the connection's next Post or a call of b.Wait, so that it
	// shares a write with the READ that confirms it.
	PostQuery(b *Batch, query []byte)
}

// Lender is implemented by connections whose target can read the client's memory in turn, because both
// are on one host.
type Lender interface {
	// Lend lets the target read shareable memory for as long as the connection lasts. A connection lends
	// only one Memory, and later calls return the outcome of the first.
	Lend(ctx context.Context, m *Memory) error
	// CanLendFiles reports whether the target supports LendFile.
	CanLendFiles() bool
	// LendFile lets the target also read a memfd, until recall is called once. It returns the offset at
	// which ReadLent finds the file's first byte, or ErrExhausted if too many files are lent.
	LendFile(ctx context.Context, fd int) (offset uint64, recall func(), err error)
}

// Borrower is implemented by the endpoints of a Lender.
type Borrower interface {
	// ReadLent fills dst from the lent memory, which the client may be changing. It returns ErrAccess if
	// there is no such memory.
	ReadLent(dst []byte, offset uint64) error
}

// Metered is implemented by connections that can tell a congested link from a target that hangs.
type Metered interface {
	LinkInfo() tcpinfo.Info
}

// Canceler is implemented by connections that hold back a part of a large batch.
type Canceler interface {
	// Cancel drops the READs of b that have not started. If there are any, b fails with
	// context.Canceled as soon as the others have ended. The connection remains usable.
	Cancel(b *Batch)
}

// Allocator is implemented by initiators that need registered destination memory for zero-copy
// READs.
type Allocator interface {
	// AllocSink allocates at least the given number of bytes outside the Go heap. READs on all
	// current and future connections of the initiator can write directly to this memory. It returns
	// ErrExhausted if a device or system limit is reached.
	AllocSink(size int) (Sink, error)
	// RegisterSink is like AllocSink but uses mem, which must be outside the Go heap and must not
	// overlap another Sink. Freeing the Sink leaves mem mapped.
	RegisterSink(mem []byte) (Sink, error)
}

// Sink is registered destination memory. Any part of it may be used as a Read.Dst.
type Sink interface {
	Bytes() []byte
	// Free deregisters and unmaps the memory. No outstanding batch may refer to it, and it must not
	// be accessed afterwards. Free is idempotent.
	Free() error
}

// Confidential is implemented by targets that can protect READs from eavesdropping. All other
// targets send plaintext.
type Confidential interface {
	// Confidential reports whether READs are encrypted or never leave the host.
	Confidential() bool
}

// Pinning is implemented by targets that pin registered memory. Pinning counts against
// RLIMIT_MEMLOCK and device limits and takes time proportional to the region size, so
// latency-sensitive callers should register in the background.
type Pinning interface {
	// TryPin checks that every device can register the given amount and kind of memory, which briefly
	// takes as much of the devices' resources. It returns ErrExhausted, naming the limit to raise.
	TryPin(bytes uint64, kind MemoryOptions) error
}

// AttrSource is implemented by domains whose region descriptors change when another device registers
// the regions. Servers must call Attr for each request instead of caching the result of Register.
// Existing connections keep working with the old descriptors.
type AttrSource interface {
	// Attr returns the region's current descriptor. It returns ErrAccess if the region is not
	// registered.
	Attr(id RegionID) ([]byte, error)
}

// SelfClosing is implemented by domains that their target closes when they lose their last device.
// The server then creates a new domain, and registers the regions again.
type SelfClosing interface {
	// Done returns a channel that is closed when the domain begins to close, for any reason.
	Done() <-chan struct{}
}

// Read describes one READ of a batch. An empty batch or an empty Dst fails with ErrAccess.
type Read struct {
	Region RegionID
	Offset uint64 // bytes from the start of the region
	Dst    []byte // destination; its length determines the size of the READ
	N      int    // set on completion: len(Dst), or the response length for a query

	// Fence makes this READ and those after it sample memory only once all earlier READs of the
	// batch have done so. Without it, a NIC may sample in any order, because PCIe does not order
	// reads. On verbs a fence costs a network round trip; on shm it is free, and on tcp unless
	// the batch is striped.
	Fence bool
}
