package history

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

// Kind is the type of an operation.
type Kind string

// The kinds of operations.
const (
	Get  Kind = "get"
	Put  Kind = "put"
	Add  Kind = "add"  // put if the key is absent
	Swap Kind = "swap" // put if the key has version Expect
	Del  Kind = "del"
	Drop Kind = "drop" // delete if the key has version Expect
	Many Kind = "many" // GetMany
	List Kind = "list"

	Batch        Kind = "batch"  // PutMany or DeleteMany of Writes, which all have the Kind Put, Add or Del
	DeletePrefix Kind = "prefix" // delete the keys with the prefix Key, of which there were Sum

	Append Kind = "append"
	Copy   Kind = "copy"   // copy Source, which must have version Expect unless that is 0
	Rename Kind = "rename" // like Copy, and then delete Source

	// These concern counters and leased locks.
	Increment Kind = "increment" // add one, which gives Sum
	Count     Kind = "count"     // read Sum, which is 0 for an absent key
	Wait      Kind = "wait"      // read version Expect, wait for another Version, and then read Sum at version Reread
	Lock      Kind = "lock"      // take a lock, keep it for Duration or until it is lost, and release it

	// These concern a cache namespace and its origin.
	Rewrite  Kind = "rewrite"  // replace the origin's file Key by Value, or delete it if Value is 0
	Unmount  Kind = "unmount"  // hide the origin from Node for a moment
	Snapshot Kind = "snapshot" // take a new revision, list it, and read Keys from it
	Epoch    Kind = "epoch"    // list Revision, and read Keys from it
	Browse   Kind = "browse"   // list the prefix Key, and read Keys, with a live client

	// These concern a namespace that writes back to its origin.
	Save   Kind = "save"
	Move   Kind = "move" // rename Source, which holds Value
	Erase  Kind = "erase"
	Flush  Kind = "flush" // wait for the origin to have the keys with the prefix Key
	Load   Kind = "load"
	Survey Kind = "survey" // list the Keys with the prefix Key
	Arrive Kind = "arrive" // recorded by the origin: it now has Got at Key, or nothing if that is 0

	// These change several files of the step's directory Key with one call.
	SaveShards Kind = "save-shards" // save all shards concurrently
	MoveStep   Kind = "move-step"   // rename the directory Source, whose files hold Value
	EraseStep  Kind = "erase-step"
)

// ComposedPrefix starts the keys whose values are built by Append, Copy and Rename.
const ComposedPrefix = "compose/"

// EvictablePrefix starts the keys of a namespace that evicts. A fault may delete them.
const EvictablePrefix = "evict/"

// OriginPrefix starts the keys of the files in the origin.
const OriginPrefix = "train/"

// Cached reports whether the operation concerns a cache namespace or its origin.
func (k Kind) Cached() bool {
	return k == Rewrite || k == Unmount || k.ReadsFiles() || k.WritesBack()
}

// ReadsFiles reports whether the operation lists the origin's files and reads some of them.
func (k Kind) ReadsFiles() bool { return k == Snapshot || k == Epoch || k == Browse }

// WritesBack reports whether the operation concerns a writable cache namespace or its origin.
func (k Kind) WritesBack() bool {
	return k == Save || k == Move || k == Erase || k == Flush || k == Load || k == Survey || k == Arrive ||
		k.ChangesStep()
}

// ChangesStep reports whether the operation changes several files of a checkpoint.
func (k Kind) ChangesStep() bool { return k == SaveShards || k == MoveStep || k == EraseStep }

// Coordinates reports whether the operation concerns a counter or a leased lock.
func (k Kind) Coordinates() bool { return k == Increment || k == Count || k == Wait || k == Lock }

// Writes reports whether the operation can modify a replicated key.
func (k Kind) Writes() bool {
	return k.Stores() || k == Del || k == Drop || k == Save || k == Move || k == Erase || k == Increment ||
		k.WritesMany() || k.ChangesStep()
}

// WritesMany reports whether the operation can modify several keys.
func (k Kind) WritesMany() bool { return k == Batch || k == DeletePrefix }

// Stores reports whether the operation stores a value when applied.
func (k Kind) Stores() bool { return k == Put || k == Add || k == Swap || k.Derives() }

// Derives reports whether the operation stores a value that is built from an existing one.
func (k Kind) Derives() bool { return k == Append || k == Copy || k == Rename }

// Outcome is the result of an operation.
type Outcome string

// Outcomes of an operation. A write's outcome is Unknown unless the SDK's result proves whether it
// was applied.
const (
	OK       Outcome = "ok"
	Absent   Outcome = "absent"   // the key did not exist
	Conflict Outcome = "conflict" // precondition failed; Op.Version is the key's current version, or 0
	Fail     Outcome = "fail"     // a failed read, or a write that was definitely not applied
	Unknown  Outcome = "unknown"  // a write that may be applied at any time after its call
)

// Item is the result for one key of a List, a Many or an operation that reads files.
type Item struct {
	Key        string `json:"key"`
	Got        uint64 `json:"got,omitempty"` // value ID; 0 if absent (not in a List)
	Version    uint64 `json:"version,omitempty"`
	Shard      uint32 `json:"shard,omitempty"`
	Failed     bool   `json:"failed,omitempty"`  // reading this key failed (not in a List)
	Changed    bool   `json:"changed,omitempty"` // the listed version is gone (when reading files)
	Corruption string `json:"corruption,omitempty"`
}

// TTL is that of the clients. It is short, so that a run has many expiries.
const TTL = 500 * time.Millisecond

// Op is one operation. Times are nanoseconds of the host's monotonic clock, which all
// processes of a run share.
type Op struct {
	ID          uint64 `json:"id"`
	Process     int    `json:"process"`
	Client      string `json:"client"`    // name of the SDK client
	Transport   string `json:"transport"` // the client's configured transport
	Kind        Kind   `json:"kind"`
	Consistency string `json:"consistency,omitempty"` // empty means linearizable
	Key         string `json:"key,omitempty"`         // the prefix, for List
	Source      string `json:"source,omitempty"`      // Copy, Rename and Move
	Value       uint64 `json:"value,omitempty"`
	Size        int    `json:"size,omitempty"`
	Expect      uint64 `json:"expect,omitempty"`

	Keys  []string `json:"keys,omitempty"`  // the keys to read, or those that a Survey has found
	After string   `json:"after,omitempty"` // List: start after this key
	Limit int      `json:"limit,omitempty"` // List: maximum number of keys, or 0 for all
	Page  int      `json:"page,omitempty"`  // List: keys per page

	// Writes are the elements of a Batch. Each has only its arguments and its result.
	Writes []*Op `json:"writes,omitempty"`

	Node     uint64 `json:"node,omitempty"`     // Unmount
	Revision string `json:"revision,omitempty"` // Epoch: the ID to open
	Reopens  bool   `json:"reopens,omitempty"`  // Browse: the client counts as opened at the call
	// Opened is the ID of the revision that a Snapshot or Epoch has listed. Listing has the value ID
	// of each key that they or a Browse have listed.
	Opened  string            `json:"opened,omitempty"`
	Listing map[string]uint64 `json:"listing,omitzero"` // nil if the listing failed

	Sum    int64  `json:"sum,omitempty"`    // Increment, Count, Wait and DeletePrefix
	Reread uint64 `json:"reread,omitempty"` // Wait
	// A Lock got the fencing token Token, and was said to be held from HeldFrom to HeldUntil.
	Duration  time.Duration `json:"duration,omitempty"`
	Token     uint64        `json:"token,omitempty"`
	HeldFrom  int64         `json:"held_from,omitempty"`
	HeldUntil int64         `json:"held_until,omitempty"`

	Call       int64    `json:"call"`
	Return     int64    `json:"return"`
	Outcome    Outcome  `json:"outcome"`
	Version    uint64   `json:"version,omitempty"` // version written or read; on conflict, the current one
	Got        uint64   `json:"got,omitempty"`     // ID of the value read
	Pieces     []uint64 `json:"pieces,omitempty"`  // IDs of the puts and appends whose data a composed value holds
	Shard      uint32   `json:"shard,omitempty"`
	Items      []Item   `json:"items,omitempty"`
	Corruption string   `json:"corruption,omitempty"` // describes a corrupted value
	Err        string   `json:"err,omitempty"`
}

// Composed reports whether op's key has [ComposedPrefix].
func (op *Op) Composed() bool { return strings.HasPrefix(op.Key, ComposedPrefix) }

// Header describes the configuration of a run.
type Header struct {
	Workload string            `json:"workload"`
	Nemesis  string            `json:"nemesis"`
	Skipped  []string          `json:"skipped,omitempty"` // requested faults that the environment does not support
	Seed     uint64            `json:"seed"`
	Settings map[string]string `json:"settings"`
	Schedule []json.RawMessage `json:"schedule,omitempty"` // planned faults
}

// Fault records an injected fault.
type Fault struct {
	Kind        string   `json:"kind"`
	Nodes       []uint64 `json:"nodes,omitempty"`
	Start       int64    `json:"start"`
	End         int64    `json:"end"`
	Seen        bool     `json:"seen"`                  // the fault's effect was observed
	Interrupted bool     `json:"interrupted,omitempty"` // the run ended before the effect was observed
	Detail      string   `json:"detail,omitempty"`
	// WrongHealth describes how the health report failed to match the fault, if it did.
	WrongHealth string `json:"wrong_health,omitempty"`
	// Gets counts, by transport, the gets that were served for a paused leader's shards before a
	// new leader could be elected.
	Gets map[string]uint64 `json:"gets,omitempty"`
}

// End is the final record of a run. It holds results that cannot be derived from the operations.
type End struct {
	Call     int64             `json:"call"`
	Progress string            `json:"progress"`          // error from the progress check, if any
	Crashes  []string          `json:"crashes,omitempty"` // unexpected process exits
	Gets     map[string]uint64 `json:"gets"`              // completed workload gets, by transport
	Counts   map[string]uint64 `json:"counts,omitempty"`
	Leaked   uint64            `json:"leaked,omitempty"`  // records that remained after all keys were deleted
	Stopped  bool              `json:"stopped,omitempty"` // interrupted by the user
}

// History is the complete record of a run.
type History struct {
	Header Header
	Ops    []*Op
	Faults []Fault
	End    *End // nil if the run was aborted
}

// line is one line of the file: exactly one field is set.
type line struct {
	Run   *Header `json:"run,omitempty"`
	Op    *Op     `json:"op,omitempty"`
	Fault *Fault  `json:"fault,omitempty"`
	End   *End    `json:"end,omitempty"`
}

// Recorder writes a history to a file and keeps a copy in memory. It is safe for concurrent use.
type Recorder struct {
	mu struct {
		sync.Mutex
		h   History
		w   *bufio.Writer
		f   io.Closer
		err error
	}
}

// Create creates the history file and writes the header.
func Create(path string, header Header) (*Recorder, error) {
	f, err := os.Create(path)
	if err != nil {
		return nil, err
	}
	r := &Recorder{}
	r.mu.w = bufio.NewWriterSize(f, 1<<16)
	r.mu.f = f
	r.mu.h.Header = header
	r.mu.Lock()
	defer r.mu.Unlock()
	r.writeLocked(line{Run: &header})
	return r, r.mu.err
}

func (r *Recorder) writeLocked(l line) {
	b, err := json.Marshal(l)
	if err == nil {
		_, err = r.mu.w.Write(append(b, '\n'))
	}
	if err != nil && r.mu.err == nil {
		r.mu.err = fmt.Errorf("history: write entry: %w", err)
	}
}

// Op records a completed operation and takes ownership of op.
func (r *Recorder) Op(op *Op) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.h.Ops = append(r.mu.h.Ops, op)
	r.writeLocked(line{Op: op})
}

// Fault records a completed fault.
func (r *Recorder) Fault(f Fault) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mu.h.Faults = append(r.mu.h.Faults, f)
	r.writeLocked(line{Fault: &f})
}

// Close ends the history and returns it. Nothing may be added afterwards.
func (r *Recorder) Close(end *End) (*History, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if end != nil {
		r.mu.h.End = end
		r.writeLocked(line{End: end})
	}
	err := errors.Join(r.mu.err, r.mu.w.Flush(), r.mu.f.Close())
	return &r.mu.h, err
}

// Read parses and validates a history written by a Recorder. A killed run may leave a truncated
// last line; Read drops it and returns a history with no End. Any other damage is an error.
func Read(from io.Reader) (*History, error) {
	h := &History{}
	dec := json.NewDecoder(from)
	dec.DisallowUnknownFields()
	ids := map[uint64]bool{}
	for n := 1; ; n++ {
		var l line
		err := dec.Decode(&l)
		ended := errors.Is(err, io.EOF) || (errors.Is(err, io.ErrUnexpectedEOF) && h.End == nil)
		if ended && n > 1 {
			return h, nil
		}
		if err == nil {
			err = h.add(l, n == 1, ids)
		}
		if err != nil {
			return nil, fmt.Errorf("history: read entry %d: %w", n, err)
		}
	}
}

// add validates a line and appends it to h.
func (h *History) add(l line, first bool, ids map[uint64]bool) error {
	fields := 0
	for _, set := range []bool{l.Run != nil, l.Op != nil, l.Fault != nil, l.End != nil} {
		if set {
			fields++
		}
	}
	switch {
	case fields != 1:
		return fmt.Errorf("entry has %d of the fields run, op, fault and end, want exactly one", fields)
	case (l.Run != nil) != first:
		return errors.New("the header must appear exactly once, as the first entry")
	case h.End != nil:
		return errors.New("unexpected entry after the end record")
	case l.Run != nil:
		h.Header = *l.Run
	case l.Op != nil:
		if ids[l.Op.ID] {
			return fmt.Errorf("duplicate operation %d: IDs must be unique", l.Op.ID)
		}
		if err := l.Op.validate(); err != nil {
			return fmt.Errorf("operation %d: %w", l.Op.ID, err)
		}
		ids[l.Op.ID] = true
		h.Ops = append(h.Ops, l.Op)
	case l.Fault != nil:
		if l.Fault.End < l.Fault.Start {
			return fmt.Errorf("fault %s ends at %d, before it starts at %d", l.Fault.Kind, l.Fault.End, l.Fault.Start)
		}
		h.Faults = append(h.Faults, *l.Fault)
	default:
		h.End = l.End
	}
	return nil
}

var (
	kinds = []Kind{
		Get, Put, Add, Swap, Del, Drop, Many, List, Append, Copy, Rename, Rewrite, Unmount, Snapshot, Epoch, Browse,
		Save, Move, Erase, Flush, Load, Survey, Arrive, Increment, Count, Wait, Lock, Batch, DeletePrefix,
		SaveShards, MoveStep, EraseStep,
	}
	outcomes = []Outcome{OK, Absent, Conflict, Fail, Unknown}
	levels   = []string{"", "stale"} // empty means linearizable
)

// validate checks that op is well formed. Whether its result is correct is left to package check.
func (op *Op) validate() error {
	answered := op.Outcome == OK || op.Outcome == Absent || op.Outcome == Conflict
	switch {
	case !slices.Contains(kinds, op.Kind):
		return fmt.Errorf("invalid operation kind %q: want one of %q", op.Kind, kinds)
	case !slices.Contains(outcomes, op.Outcome):
		return fmt.Errorf("invalid outcome %q: want one of %q", op.Outcome, outcomes)
	case !slices.Contains(levels, op.Consistency):
		return fmt.Errorf("invalid consistency %q: want one of %q", op.Consistency, levels)
	case !op.Kind.Writes() && (op.Outcome == Conflict || op.Outcome == Unknown):
		return fmt.Errorf("%s with outcome %q: only writes can have this outcome", op.Kind, op.Outcome)
	case op.Consistency == "stale" && op.Kind != Get:
		return fmt.Errorf("%s with consistency %q: that level is for another kind of operation", op.Kind, op.Consistency)
	case op.Return < op.Call:
		return fmt.Errorf("return time %d is before call time %d", op.Return, op.Call)
	case op.Kind == Batch:
		return op.validateWrites()
	case op.Kind.Cached(), op.Kind.Coordinates(), op.Kind == DeletePrefix:
		return nil // these have no shards
	case answered && op.Kind != Many && op.Kind != List && (op.Key == "" || op.Shard == 0):
		return fmt.Errorf("outcome %q requires a key and a shard, got key %q of shard %d", op.Outcome, op.Key, op.Shard)
	case len(op.Items) > 0 && op.Kind != Many && op.Kind != List:
		return fmt.Errorf("%s with %d items: only GetMany and List operations can have items", op.Kind, len(op.Items))
	}
	for i, it := range op.Items {
		if it.Key == "" || it.Shard == 0 {
			return fmt.Errorf("item %d has key %q of shard %d: key and shard are required", i, it.Key, it.Shard)
		}
	}
	return nil
}

func (op *Op) validateWrites() error {
	for i, w := range op.Writes {
		if w == nil || (w.Kind != Put && w.Kind != Add && w.Kind != Del) {
			return fmt.Errorf("write %d of a batch is not a put, an add or a delete", i)
		}
		if w.Outcome == "" && op.Outcome == Unknown {
			continue // the client died before it reported any results
		}
		if err := w.validate(); err != nil {
			return fmt.Errorf("write %d of a batch: %w", i, err)
		}
	}
	return nil
}

// ReadFile reads a history file.
func ReadFile(path string) (*History, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	return Read(bufio.NewReaderSize(f, 1<<16))
}
