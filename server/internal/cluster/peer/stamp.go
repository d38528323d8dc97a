package peer

import (
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

// clockInterval is how often a stream carries the sender's clock.
const clockInterval = time.Second

// A Stamp is the information about the sending node that accompanies a batch of Raft messages.
// Progress is the sequence number of the sender's log store, with which the receiver can later
// detect a rolled-back data directory. Clock is the sender's wall clock. A field is zero if the
// batch omits it.
type Stamp struct {
	Progress uint64
	Clock    time.Time
}

func (s *Stamp) decode(b []byte) error {
	var ints [clockField + 1]uint64
	_, err := scan(b, ints[:], 0, nil)
	s.Progress = ints[progressField]
	if ms := ints[clockField]; ms != 0 {
		s.Clock = time.UnixMilli(int64(ms))
	}
	return err
}

// A stamper adds Stamps, which carry this node's wall clock and the position of its Raft log store,
// to the message batches of one stream. The first batch always carries the clock, so the receiver
// has a reading of it before the two nodes commit any entry together.
type stamper struct {
	cfg      *Config
	clockDue bool
	progress uint64 // the log store's sequence number as last sent; sent only when it changes
}

// add appends a Stamp to an encoded batch of Raft messages if it is time to send this node's clock,
// or if its log store has advanced. The batch may be nil, in which case add returns nil unless it
// is time to send the clock.
func (s *stamper) add(batch mem.BufferSlice) mem.BufferSlice {
	fields := make([]byte, 0, 32)
	if s.clockDue && s.cfg.Clock != nil {
		fields = appendHeader(fields, clockField, protowire.VarintType, uint64(s.cfg.Clock.Now().UnixMilli()))
	}
	s.clockDue = false
	if batch == nil && len(fields) == 0 {
		return nil
	}
	if progress := s.cfg.Members.Progress(); progress != s.progress {
		s.progress = progress
		fields = appendHeader(fields, progressField, protowire.VarintType, s.progress)
	}
	if len(fields) == 0 {
		return batch
	}
	stamp := appendHeader(make([]byte, 0, 2+len(fields)), stampField, protowire.BytesType, uint64(len(fields)))
	return append(batch, mem.SliceBuffer(append(stamp, fields...)))
}
