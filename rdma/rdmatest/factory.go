package rdmatest

import (
	"testing"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// Factory creates the provider under test and describes its behavior. New and AcceptTimeout are
// required. The zero value of every other field is the strictest setting.
type Factory struct {
	// New starts a Target and an Initiator, which the suite closes in either order. It may call
	// tb.Skip.
	New func(tb testing.TB) Rig

	// AcceptTimeout is the accept timeout that New configures. The suite waits for it to expire, so
	// it should be short (about 2s) but still allow a Connect on a loaded machine.
	AcceptTimeout time.Duration

	// Synchronous is the expected result of Conn.Synchronous.
	Synchronous bool

	// TargetServes is true if the target serves READs in software and counts them in TargetStats.
	// Otherwise Reads and Bytes must stay zero.
	TargetServes bool

	// LastingMappings allows READs to succeed indefinitely after Deregister and briefly after
	// revocation, because the client still has the memory mapped.
	LastingMappings bool

	// MaxConns limits concurrent connections. Zero means no limit.
	MaxConns int
	// RefusalIsLoss accepts ErrConnLost in place of ErrAccess, for devices that report a rejected
	// READ as a connection failure.
	RefusalIsLoss bool

	// Reconnects is the number of connections that the leak test opens. The default is 1000.
	Reconnects int

	// MaxAllocs bounds the heap allocations of one Post and Wait in steady state.
	// The figure is always logged; the bound is not applied under -race.
	MaxAllocs float64

	// Query must be set if and only if the provider's connections implement rdma.Querier.
	Query *QueryExample

	// ForgeAnswers optionally derives invalid answers from a valid one, for example by changing the
	// token or boot ID. Connect must reject all of them. They must only refer to the local host.
	ForgeAnswers func(answer []byte) [][]byte
}

// Rig is one Target and one Initiator that can reach each other.
type Rig struct {
	Target    rdma.Target
	Initiator rdma.Initiator

	// Hold delays the completion of subsequent READs until release is called, which happens once.
	// If Hold is nil, tests that need an outstanding READ do nothing.
	Hold func() (release func())
}

// QueryExample is a query and its expected response.
type QueryExample struct {
	// Regions holds the contents of the regions to register.
	Regions map[rdma.RegionID][]byte
	Query   []byte
	Want    []byte // expected response; must not be empty
	// Bad lists malformed queries, which must complete without crashing the target.
	Bad [][]byte
}

// waitTimeout only detects hangs, so it is long enough for a heavily loaded machine.
const waitTimeout = 20 * time.Second

// Run runs the whole suite, each case as a subtest.
func Run(t *testing.T, f Factory) {
	if f.New == nil || f.AcceptTimeout <= 0 {
		t.Fatal("rdmatest: Factory.New and Factory.AcceptTimeout are required")
	}
	cases := []struct {
		name string
		run  func(*testing.T, Factory)
	}{
		{"Connect", testConnect},
		{"ReadSizes", testReadSizes},
		{"ReadUnaligned", testReadUnaligned},
		{"ReadRandomChains", testReadRandomChains},
		{"ReadLongChain", testReadLongChain},
		{"ReadCanaries", testReadCanaries},
		{"ReadEmpty", testReadEmpty},
		{"ReadOutOfBounds", testReadOutOfBounds},
		{"ReadUnknownRegion", testReadUnknownRegion},
		{"ReadForgedLength", testReadForgedLength},
		{"ReadGarbageAttr", testReadGarbageAttr},
		{"DomainIsolation", testDomainIsolation},
		{"AddRegionTwice", testAddRegionTwice},
		{"RegisterErrors", testRegisterErrors},
		{"RegionsGrowWhileLive", testRegionsGrowWhileLive},
		{"Deregister", testDeregister},
		{"Stats", testStats},
		{"EndpointClose", testEndpointClose},
		{"DomainClose", testDomainClose},
		{"TargetClose", testTargetClose},
		{"ConnClose", testConnClose},
		{"InitiatorClose", testInitiatorClose},
		{"CloseWhileOutstanding", testCloseWhileOutstanding},
		{"RevokeWhileOutstanding", testRevokeWhileOutstanding},
		{"CompletesWithoutWaiter", testCompletesWithoutWaiter},
		{"Backlog", testBacklog},
		{"KilledWhilePosting", testKilledWhilePosting},
		{"ConcurrentClose", testConcurrentClose},
		{"WaitTimeout", testWaitTimeout},
		{"SharedWait", testSharedWait},
		{"BadOffers", testBadOffers},
		{"BadAnswers", testBadAnswers},
		{"AnswerFromClosedTarget", testAnswerFromClosedTarget},
		{"AnswerReplayed", testAnswerReplayed},
		{"DialNeverCompleted", testDialNeverCompleted},
		{"DialAborted", testDialAborted},
		{"ConnectCanceled", testConnectCanceled},
		{"AtomicWords", testAtomicWords},
		{"ChainOrder", testChainOrder},
		{"ReadsAreFresh", testReadsAreFresh},
		{"Query", testQuery},
		{"QueryKilled", testQueryKilled},
		{"Allocations", testAllocations},
		{"Reconnects", testReconnects},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) { c.run(t, f) })
	}
}

// accessErrors returns the errors allowed for a rejected READ.
func (f Factory) accessErrors() []error {
	if f.RefusalIsLoss {
		return []error{rdma.ErrAccess, rdma.ErrConnLost}
	}
	return []error{rdma.ErrAccess}
}
