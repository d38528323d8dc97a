package peer

import (
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

// clockInterval is how often a stream carries the sender's clock.
const clockInterval = time.Second

// Stamp is what a batch says about its sender; see kvdv1.Stamp. A field is zero if the batch omits
// it.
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

// stamper adds Stamps to the batches of one stream. The first batch has the clock, so a node knows
// the time of every peer that it commits anything with.
type stamper struct {
	cfg      *Config
	clockDue bool
	progress uint64 // as last sent
}

// add stamps a batch, which may be nil. It returns nil if there is nothing to send.
func (s *stamper) add(batch mem.BufferSlice) mem.BufferSlice {
	fields := make([]byte, 0, 32)
	if s.clockDue && s.cfg.Now != nil {
		fields = appendHeader(fields, clockField, protowire.VarintType, uint64(s.cfg.Now().UnixMilli()))
	}
	s.clockDue = false
	if batch == nil && len(fields) == 0 {
		return nil
	}
	if s.cfg.Progress != nil && s.cfg.Progress() != s.progress {
		s.progress = s.cfg.Progress()
		fields = appendHeader(fields, progressField, protowire.VarintType, s.progress)
	}
	if len(fields) == 0 {
		return batch
	}
	stamp := appendHeader(make([]byte, 0, 2+len(fields)), stampField, protowire.BytesType, uint64(len(fields)))
	return append(batch, mem.SliceBuffer(append(stamp, fields...)))
}
