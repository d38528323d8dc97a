package verbs

import (
	"bytes"
	"crypto/rand"
	"fmt"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
	"github.com/kvd-io/kvd/rdma/wire"
)

// protocolVersion is the version of the wire formats in this file and message.go. Both sides must
// use the same version.
const protocolVersion = 3

const (
	offerMagic      = "kvdverbs-o"
	answerMagic     = "kvdverbs-a"
	railOfferMagic  = "kvdverbs-O"
	railAnswerMagic = "kvdverbs-A"
	attrMagic       = "kvdverbs-r"

	nonceSize   = 16
	maxRails    = 8  // per connection
	maxPorts    = 64 // per host
	maxName     = 64 // length of a device name
	maxReason   = 512
	maxExtra    = 64 // length of side.extra
	maxAttrKeys = 64
	maxNumber24 = 1<<24 - 1 // largest queue pair or packet sequence number
)

type nonce [nonceSize]byte

func newNonce() (n nonce) {
	_, _ = rand.Read(n[:]) // never returns an error
	return n
}

// kind is the method used to connect a client's queue pair to the target's.
type kind uint8

const (
	kindExchange kind = 1 // InfiniBand and RoCE: the handshake carries the queue pair parameters
	kindCM       kind = 2 // iWARP: the client connects through rdma_cm with a server-issued token
)

func (k kind) String() string {
	switch k {
	case kindExchange:
		return "exchange"
	case kindCM:
		return "rdma_cm"
	}
	return fmt.Sprintf("kind %d", uint8(k))
}

// wireGID is a GID as sent in the handshake.
type wireGID struct {
	typ        ibv.GIDType
	gid        ibv.GID
	prefixBits uint8 // see ibv.GIDEntry.PrefixBits
}

// offer asks a node to describe itself. Without a token, it also starts a connection.
type offer struct {
	nonce nonce
	token nonce
}

type answer struct {
	nonce      nonce // echoed from the offer, to identify the connection attempt
	token      nonce // secret that identifies the connection in later offers
	node, boot uint64
	fabric     fabric
	ports      []portInfo
}

// fabric holds the settings that depend on the network. The node chooses them for both ends of a
// rail; see the fields of Provider.
type fabric struct {
	trafficClass, serviceLevel, timeout, retry uint8
}

// railOffer asks a node for a queue pair on one of its ports.
type railOffer struct {
	token nonce
	// The queue pair replaces the one in its slot, unless that has a higher serial number.
	slot     uint8
	serial   uint32
	deviceID uint32 // identifies the node's device; see domainNIC.id
	port     uint8
	gid      wireGID // the node's address; zero for rdma_cm
	wantKeys bool    // the client has regions but no keys for this device
	side
}

// railAnswer holds either the reason why the node cannot reach the client, or a queue pair.
type railAnswer struct {
	noRoute string
	side
	keys []regionKey
}

// side holds the parameters that a peer needs to connect to a queue pair.
type side struct {
	qpn uint32
	psn uint32
	lid uint16
	mtu ibv.MTU
	// depth is the number of concurrent READs. The client's offer carries its own limit, and the
	// node's answer carries the agreed one.
	depth uint8
	addr  ibv.GID // zero for rdma_cm
	extra []byte  // extra connection setup data, used by rdma_cm
}

// regionKey is a region's remote key on a given device.
type regionKey struct {
	id   rdma.RegionID
	rkey uint32
}

// attrKey is a region's remote key on one of the target's devices.
type attrKey struct {
	device uint32 // see domainNIC.id
	rkey   uint32
}

type attr struct {
	id     rdma.RegionID
	boot   uint64
	addr   uint64
	length uint64
	keys   []attrKey
}

func writeBool(w *wire.Writer, v bool) {
	if v {
		w.U8(1)
	} else {
		w.U8(0)
	}
}

func readBool(r *wire.Reader) bool {
	v := r.U8()
	if v > 1 {
		r.Fail("flag %d: want 0 or 1", v)
	}
	return v == 1
}

func writeSide(w *wire.Writer, s side) {
	w.U32(s.qpn)
	w.U32(s.psn)
	w.U16(s.lid)
	w.U8(uint8(s.mtu))
	w.U8(s.depth)
	*w = append(*w, s.addr[:]...)
	w.Count(len(s.extra))
	*w = append(*w, s.extra...)
}

func readSide(r *wire.Reader) (s side) {
	s.qpn = r.U32()
	s.psn = r.U32()
	s.lid = r.U16()
	s.mtu = ibv.MTU(r.U8())
	s.depth = r.U8()
	copy(s.addr[:], r.Take(len(s.addr)))
	if n := r.Count(maxExtra, "bytes"); n > 0 {
		s.extra = bytes.Clone(r.Take(n))
	}
	switch {
	case r.Err() != nil:
	case s.qpn > maxNumber24 || s.psn > maxNumber24:
		r.Fail("queue pair number %#x and packet sequence number %#x must each fit in 24 bits", s.qpn, s.psn)
	case s.mtu.Bytes() == 0:
		r.Fail("path MTU code %d: want 1 to 5", s.mtu)
	case s.depth == 0:
		r.Fail("READ depth 0: want at least 1")
	}
	return s
}

func writeGID(w *wire.Writer, g wireGID) {
	w.U8(uint8(g.typ))
	w.U8(g.prefixBits)
	*w = append(*w, g.gid[:]...)
}

func readGID(r *wire.Reader) wireGID {
	g := wireGID{typ: ibv.GIDType(r.U8()), prefixBits: r.U8()}
	copy(g.gid[:], r.Take(len(g.gid)))
	return g
}

func writePort(w *wire.Writer, p portInfo) {
	w.Text(p.device)
	w.U8(uint8(p.number))
	w.U32(p.deviceID)
	w.U8(uint8(p.state))
	writeBool(w, p.active)
	w.U8(uint8(p.kind))
	w.U8(uint8(p.link))
	w.U64(p.speed)
	w.U16(p.pkey)
	w.Count(len(p.gids))
	for _, g := range p.gids {
		writeGID(w, g)
	}
}

func readPort(r *wire.Reader) (p portInfo) {
	p.device = r.Text(maxName)
	p.number = int(r.U8())
	p.deviceID = r.U32()
	p.state = rdma.PortState(r.U8())
	p.active = readBool(r)
	p.kind = kind(r.U8())
	p.link = ibv.LinkLayer(r.U8())
	p.speed = r.U64()
	p.pkey = r.U16()
	for range r.Count(maxGIDChoices, "GIDs") {
		p.gids = append(p.gids, readGID(r))
	}
	return p
}

func (o offer) encode() []byte {
	w := wire.Writer(offerMagic)
	w.U16(protocolVersion)
	w = append(w, o.nonce[:]...)
	return append(w, o.token[:]...)
}

func decodeOffer(b []byte) (o offer, err error) {
	r := newReader(b, "offer", offerMagic)
	r.Version(protocolVersion)
	copy(o.nonce[:], r.Take(nonceSize))
	copy(o.token[:], r.Take(nonceSize))
	return o, r.End()
}

func (a answer) encode() []byte {
	w := wire.Writer(answerMagic)
	w.U16(protocolVersion)
	w = append(w, a.nonce[:]...)
	w = append(w, a.token[:]...)
	w.U64(a.node)
	w.U64(a.boot)
	w = append(w, a.fabric.trafficClass, a.fabric.serviceLevel, a.fabric.timeout, a.fabric.retry)
	w.Count(len(a.ports))
	for _, p := range a.ports {
		writePort(&w, p)
	}
	return w
}

func decodeAnswer(b []byte) (a answer, err error) {
	r := newReader(b, "answer", answerMagic)
	r.Version(protocolVersion)
	copy(a.nonce[:], r.Take(nonceSize))
	copy(a.token[:], r.Take(nonceSize))
	a.node = r.U64()
	a.boot = r.U64()
	a.fabric = fabric{trafficClass: r.U8(), serviceLevel: r.U8(), timeout: r.U8(), retry: r.U8()}
	for range r.Count(maxPorts, "ports") {
		a.ports = append(a.ports, readPort(r))
	}
	return a, r.End()
}

func (o railOffer) encode() []byte {
	w := wire.Writer(railOfferMagic)
	w.U16(protocolVersion)
	w = append(w, o.token[:]...)
	w.U8(o.slot)
	w.U32(o.serial)
	w.U32(o.deviceID)
	w.U8(o.port)
	writeGID(&w, o.gid)
	writeBool(&w, o.wantKeys)
	writeSide(&w, o.side)
	return w
}

func decodeRailOffer(b []byte) (o railOffer, err error) {
	r := newReader(b, "rail offer", railOfferMagic)
	r.Version(protocolVersion)
	copy(o.token[:], r.Take(nonceSize))
	o.slot = r.U8()
	o.serial = r.U32()
	o.deviceID = r.U32()
	o.port = r.U8()
	o.gid = readGID(r)
	o.wantKeys = readBool(r)
	o.side = readSide(r)
	if o.slot >= maxRails {
		r.Fail("slot %d: want less than %d", o.slot, maxRails)
	}
	return o, r.End()
}

func (a railAnswer) encode() []byte {
	w := wire.Writer(railAnswerMagic)
	w.U16(protocolVersion)
	w.Text(a.noRoute[:min(len(a.noRoute), maxReason)])
	if a.noRoute != "" {
		return w
	}
	writeSide(&w, a.side)
	w.U32(uint32(len(a.keys)))
	for _, k := range a.keys {
		w.U32(uint32(k.id))
		w.U32(k.rkey)
	}
	return w
}

func decodeRailAnswer(b []byte) (a railAnswer, err error) {
	r := newReader(b, "rail answer", railAnswerMagic)
	r.Version(protocolVersion)
	a.noRoute = r.Text(maxReason)
	if a.noRoute != "" {
		return a, r.End()
	}
	a.side = readSide(r)
	for n := r.U32(); n > 0 && r.Err() == nil; n-- {
		a.keys = append(a.keys, regionKey{id: rdma.RegionID(r.U32()), rkey: r.U32()})
	}
	return a, r.End()
}

func (a attr) encode() []byte {
	w := wire.Writer(attrMagic)
	w.U16(protocolVersion)
	w.U32(uint32(a.id))
	w.U64(a.boot)
	w.U64(a.addr)
	w.U64(a.length)
	w.Count(len(a.keys))
	for _, k := range a.keys {
		w.U32(k.device)
		w.U32(k.rkey)
	}
	return w
}

func decodeAttr(b []byte) (a attr, err error) {
	r := newReader(b, "region descriptor", attrMagic)
	r.Version(protocolVersion)
	a.id = rdma.RegionID(r.U32())
	a.boot = r.U64()
	a.addr = r.U64()
	a.length = r.U64()
	for range r.Count(maxAttrKeys, "keys") {
		a.keys = append(a.keys, attrKey{device: r.U32(), rkey: r.U32()})
	}
	if r.Err() == nil && a.addr+a.length < a.addr {
		r.Fail("region of %d bytes at %#x overflows the address space", a.length, a.addr)
	}
	return a, r.End()
}

// newReader returns a reader for a message that must start with magic.
func newReader(b []byte, what, magic string) *wire.Reader {
	r := wire.NewReader(b, "verbs "+what)
	r.Magic(magic, "the peer is not a kvd verbs peer")
	return r
}
