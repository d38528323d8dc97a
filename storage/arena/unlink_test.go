package arena

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/kvd-io/kvd/storage/layout"
)

// TestSteps runs the scripts in testdata, which list in order every memory write that a reader can
// observe. Readers depend on this order, so review any change to it. The commands are:
//
//	new shards=N limit=BYTES region=BYTES
//	put KEY VERSION [size=BYTES]   delete KEY   expire KEY   touch KEY
//	load KEY VERSION ... then commit   drop shard=N   advance SECONDS
//
// The quiet option prints only a summary, and the pages option prints only table and page events.
func TestSteps(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		var s *script
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			if d.Cmd == "new" {
				s = newScript(t, d)
				return ""
			}
			return s.run(d)
		})
	})
}

type script struct {
	*fixture
	log   strings.Builder
	count map[string]int
	pages bool // log only table and page events
	load  *Load
}

func newScript(t *testing.T, d *datadriven.TestData) *script {
	shards := 1
	limit := 1 << 20
	region := 64 << 10
	d.MaybeScanArgs(t, "shards", &shards)
	d.MaybeScanArgs(t, "limit", &limit)
	d.MaybeScanArgs(t, "region", &region)
	s := &script{
		fixture: newFixture(t, Config{Shards: uint32(shards), LimitBytes: uint64(limit), MinRegionBytes: uint64(region)}),
	}
	s.a.hook = s.record
	return s
}

var stateNames = [...]string{
	"none", "pending", "live", "superseded", "deleted", "expired", "evicted", "moved", "dropped",
}

func (s *script) record(e event) {
	at := func() string { return fmt.Sprintf("%d:%#x", e.Place.Region, e.Place.Offset) }
	var line string
	s.count[string(e.Op)]++
	if s.pages && e.Op != opGen && e.Op != opTable && e.Op != opRetire {
		return
	}
	switch e.Op {
	case opState:
		line = fmt.Sprintf("state      %s %s", at(), stateNames[e.State])
	case opSlot:
		line = fmt.Sprintf("slot       %d.%d = %s", e.Bucket, e.Index, at())
		if e.Slot == 0 {
			line = fmt.Sprintf("slot       %d.%d = empty", e.Bucket, e.Index)
		}
	case opHeader:
		line = fmt.Sprintf("header     %d flags=%d chain=%d", e.Bucket, e.Flags, e.Chain)
	case opGen:
		line = fmt.Sprintf("layout_gen shard=%d %d", e.Shard, e.Value)
	case opTable:
		line = fmt.Sprintf("table      shard=%d buckets=%d", e.Shard, e.Value)
	case opFree:
		line = fmt.Sprintf("free       %s (%s)", at(), stateNames[e.State])
	case opRetire:
		line = fmt.Sprintf("retire     %s pages=%d", at(), e.Value)
	}
	s.log.WriteString(line + "\n")
}

func (s *script) run(d *datadriven.TestData) string {
	s.log.Reset()
	s.count = map[string]int{}
	s.pages = d.HasArg("pages")
	arg := func(i int) string { return d.CmdArgs[i].Key }
	version := func(i int) (v uint64) {
		_, _ = fmt.Sscan(arg(i), &v)
		return v
	}
	size := 8
	repeat := 1
	shard := 1
	d.MaybeScanArgs(s.t.(*testing.T), "size", &size)
	d.MaybeScanArgs(s.t.(*testing.T), "repeat", &repeat)
	d.MaybeScanArgs(s.t.(*testing.T), "shard", &shard)
	value := strings.Repeat("v", size)
	switch d.Cmd {
	case "put":
		for i := range repeat {
			key := arg(0)
			if repeat > 1 {
				key = fmt.Sprintf("%s-%06d", key, i)
			}
			if !s.put(key, value, version(1)) {
				s.log.WriteString("not resident\n")
			}
		}
	case "delete":
		s.fixture.shard(arg(0)).Delete([]byte(arg(0)), layout.StateDeleted)
	case "expire":
		s.fixture.shard(arg(0)).Delete([]byte(arg(0)), layout.StateExpired)
	case "touch":
		s.fixture.shard(arg(0)).Touch([]byte(arg(0)))
	case "load":
		if s.load == nil {
			s.load = s.shards[0].StartLoad()
		}
		if !s.load.Put(Item{Key: []byte(arg(0)), Value: []byte(value), Version: version(1)}) {
			s.log.WriteString("not resident\n")
		}
	case "commit":
		s.load.Commit()
		s.load = nil
	case "abort":
		s.load.Abort()
		s.load = nil
	case "drop":
		s.shards[shard-1].Drop()
	case "tick":
		s.a.Tick()
	case "advance":
		s.clock.Advance(time.Duration(version(0)) * time.Second)
	default:
		s.t.Fatalf("unknown command %s", d.Cmd)
	}
	if d.HasArg("quiet") {
		return fmt.Sprintln(s.count)
	}
	return s.log.String()
}
