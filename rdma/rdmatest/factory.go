package rdmatest

import (
	"sync"
	"testing"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Factory creates the provider under test and describes its behavior. Only New is required. The
// zero value of every other field is the strictest setting.
type Factory struct {
	// New starts a Target and an Initiator, which the suite closes in either order. The suite waits
	// for the accept timeout to expire, so keep it short (about 2s) or set NewExpiring. New may call
	// tb.Skip.
	New func(tb testing.TB) Rig
	// NewExpiring, if set, replaces New in the tests that wait for the accept timeout. These never
	// complete a handshake, so its timeout can be milliseconds, while that of New can be long enough
	// for a busy machine.
	NewExpiring func(tb testing.TB) Rig

	// Synchronous is the expected result of Conn.Synchronous.
	Synchronous bool

	// TargetServes is true if the target serves READs in software and counts them in TargetStats.
	// Otherwise Reads and Bytes must stay zero.
	TargetServes bool

	// RefusalIsLoss makes the suite accept ErrConnLost in place of ErrAccess, for devices that
	// report a rejected READ as a connection failure.
	RefusalIsLoss bool

	// Connected, if set, is called with both ends of each new connection before the suite uses it.
	Connected func(rdma.Conn, rdma.Endpoint)

	// Reconnects is the number of connections that the leak test opens. The default is 1000.
	Reconnects int

	// MaxAllocs bounds the heap allocations of one Post and Wait in steady state.
	// The figure is always logged; the bound is not applied under -race.
	MaxAllocs float64

	// Query must be set if and only if the provider's connections implement rdma.Querier.
	Query *QueryExample

	// ForgeAnswers optionally derives invalid handshake answers from a valid one, for example by
	// changing the token or boot ID. Connect must reject all of them. Any addresses in the forged
	// answers must be on the local host.
	ForgeAnswers func(answer []byte) [][]byte
}

// Rig is one Target and one Initiator that can reach each other.
type Rig struct {
	Target    rdma.Target
	Initiator rdma.Initiator

	// Suspend delays the completion of subsequent READs until the returned function is called. The
	// suite calls that function exactly once. If Suspend is nil, tests that need an outstanding READ
	// do nothing.
	Suspend func() (release func())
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

const waitTimeout = testutil.WaitTimeout

// Run runs the whole suite, each case as a subtest.
func Run(t *testing.T, f Factory) {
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
		{"ManyRegions", testManyRegions},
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
		{"DialAborted", testDialAborted},
		{"AtomicWords", testAtomicWords},
		{"Fence", testFence},
		{"ReadsAreFresh", testReadsAreFresh},
		{"Query", testQuery},
		{"QueryKilled", testQueryKilled},
	}
	run := func(name string, test func(*testing.T, Factory)) {
		t.Run(name, func(t *testing.T) { test(t, f) })
	}
	// These two tests mostly wait for the accept timeout, so run them alongside the others.
	expiring := f
	if f.NewExpiring != nil {
		expiring.New = f.NewExpiring
	}
	var wg sync.WaitGroup
	wg.Go(func() { t.Run("DialNeverCompleted", func(t *testing.T) { testDialNeverCompleted(t, expiring) }) })
	wg.Go(func() { t.Run("ConnectCanceled", func(t *testing.T) { testConnectCanceled(t, expiring) }) })
	for _, c := range cases {
		run(c.name, c.run)
	}
	wg.Wait()
	// These two tests count resources across the whole process, so they must run alone.
	run("Allocations", testAllocations)
	run("Reconnects", testReconnects)
}

// accessErrors returns the errors allowed for a rejected READ.
func (f Factory) accessErrors() []error {
	if f.RefusalIsLoss {
		return []error{rdma.ErrAccess, rdma.ErrConnLost}
	}
	return []error{rdma.ErrAccess}
}
