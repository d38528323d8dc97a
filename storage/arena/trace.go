package arena

import "github.com/kvd-io/kvd/storage/layout"

type op string

// The operations reported to Arena.hook. Readers can observe all except opFree and opRetire.
const (
	opState  op = "state"
	opSlot   op = "slot"
	opHeader op = "header"
	opGen    op = "layout_gen"
	opTable  op = "table" // Shard.Table returns a new table from now on
	opFree   op = "free"
	opRetire op = "retire"
)

// event describes one traced operation.
type event struct {
	Op     op
	Shard  uint32
	Place  layout.Place // address of the object or pages
	State  layout.State
	Bucket uint32
	Index  int // position of the slot in its bucket
	Slot   layout.Slot
	Flags  uint8
	Chain  uint32
	Value  uint64
}

func (n *Namespace) trace(e event) {
	if n.a.hook != nil {
		n.a.hook(e)
	}
}

func (n *Namespace) traceBlock(o op, b block) {
	if n.a.hook != nil {
		n.a.hook(event{Op: o, Place: b.place(), State: b.state()})
	}
}
