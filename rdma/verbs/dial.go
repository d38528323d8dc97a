package verbs

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/verbs/ibv"
)

// dial implements rdma.Dial. It holds no resources: the first offer only asks for the node's ports
// and settings, and a railDialer then opens each rail with an offer of its own.
type dial struct {
	in     *initiator
	nonce  nonce
	remote rdma.Remote
	used   atomic.Bool
}

var _ rdma.Binder = (*dial)(nil)

// Bind implements rdma.Binder.
func (d *dial) Bind(remote rdma.Remote) { d.remote = remote }

// Offer implements rdma.Dial.
func (d *dial) Offer() []byte { return offer{nonce: d.nonce}.encode() }

// Abort implements rdma.Dial.
func (d *dial) Abort() { d.used.Store(true) }

// Connect implements rdma.Dial. It returns as soon as one rail works.
func (d *dial) Connect(ctx context.Context, b []byte) (rdma.Conn, error) {
	if d.used.Swap(true) {
		return nil, fmt.Errorf("%w: verbs: dial was already used or aborted", rdma.ErrClosed)
	}
	ctx, cancel := context.WithTimeout(ctx, d.in.timeout)
	defer cancel()
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("%w: verbs: connect: %w", rdma.ErrTimeout, err)
	}
	a, err := decodeAnswer(b)
	switch {
	case err != nil:
		return nil, err
	case a.nonce != d.nonce:
		return nil, fmt.Errorf("%w: verbs: handshake response belongs to a different connection attempt", rdma.ErrHandshake)
	case d.remote.Accept == nil:
		return nil, fmt.Errorf("%w: verbs: dial has no control channel; use rdma.Connect", rdma.ErrHandshake)
	}
	c := newConn(d.in, a)
	if err := d.in.remember(c); err != nil {
		c.cancel()
		return nil, err
	}
	dialer := &railDialer{
		c:      c,
		remote: d.remote,
		node:   a,
		seed:   maphash.MakeSeed(),
		slots:  make([]*attempt, railsPerConnection(d.remote.Targets)),
	}
	go c.run(dialer.run)
	select {
	case <-c.established:
		return c, nil
	case <-c.ctx.Done():
	case <-ctx.Done():
		c.finish(fmt.Errorf("%w: verbs: connect: no rail responded: %w; check the links, MTU and firewall "+
			"with kvctl doctor", rdma.ErrTimeout, ctx.Err()))
	}
	return nil, c.cause()
}

// railsPerConnection returns how many rails a connection should have. Reads from many nodes keep
// all NICs busy with two rails each, and the second is there to survive the loss of the first.
func railsPerConnection(nodes int) int {
	const fewest, perClient = 2, 16
	return min(max(perClient/max(nodes, 1), fewest), maxRails)
}

const (
	// The delay before a connection tries to open missing rails doubles between these limits.
	minRedial = 100 * time.Millisecond
	maxRedial = 30 * time.Second
	// railTimeout bounds the opening of one rail.
	railTimeout = 10 * time.Second
	// extraAttempts is how many more attempts than it has slots a connection makes in one round.
	extraAttempts = 8
)

// A railDialer keeps the rails of one connection open. It opens them concurrently and independently,
// so that a bad rail delays no other. All fields belong to the goroutine in run.
type railDialer struct {
	c      *conn
	remote rdma.Remote
	node   answer // the node's latest description of itself
	seed   maphash.Seed
	// slots holds the attempts that are in progress or have succeeded. The node also keeps one
	// queue pair per slot, so it releases a lost rail when the replacement arrives.
	slots  []*attempt
	serial uint32
	goal   int // the most rails that the two hosts have been able to form, at most len(slots)
	// gid is the index of the GID pair with which the latest rail was opened. The others use the
	// same kind of address, instead of settling for a worse one during an outage.
	gid int
}

// An attempt is the opening of one rail. The results are valid once it has been reported.
type attempt struct {
	slot   int
	serial uint32
	path   pathID
	local  localPort
	remote portInfo
	speed  uint64
	spare  bool
	gid    int
	gids   gidPair
	fabric fabric
	token  nonce

	rail        *rail // nil unless the attempt succeeded
	err         error
	unreachable bool // the network caused err
}

// run opens rails until the connection ends.
func (d *railDialer) run(ctx context.Context) {
	err := d.fill(ctx)
	d.c.dialErr = err
	close(d.c.dialed)
	if d.working() == 0 {
		d.c.finish(err)
		return
	}
	if err != nil {
		d.c.in.log.Warn("verbs: failed to open a rail; continuing with the others",
			"node", d.c.node, "rails", d.working(), "err", err)
	}
	delay := backoff.Backoff{Min: minRedial, Max: maxRedial, Jitter: rand.Float64}
	redials := 0
	for ctx.Err() == nil {
		var redial <-chan time.Time
		if d.working() < d.goal {
			redial = time.After(delay.Delay(redials))
		}
		select {
		case <-ctx.Done():
		case <-d.c.railLost:
			if d.reap() > maxRedial { // a flapping link does not reset the delay
				redials = 0
			}
		case <-redial:
			redials++
			d.redial(ctx)
		}
	}
}

// redial tries to open the missing rails.
func (d *railDialer) redial(ctx context.Context) {
	before := d.working()
	usable := indexesOf(infosOf(d.c.in.devices.ports()), portInfo.usable)
	if len(usable) <= before {
		// The missing links are this host's, and may never be cabled. Leave the node alone.
		return
	}
	err := d.refresh(ctx)
	if err == nil {
		err = d.fill(ctx)
	}
	if d.working() > before {
		d.c.in.log.Info("verbs: added a rail", "node", d.c.node, "rails", d.working())
	} else if err != nil {
		d.c.in.log.Debug("verbs: failed to add a rail", "node", d.c.node, "err", err)
	}
}

func (d *railDialer) working() int {
	n := 0
	for _, a := range d.slots {
		if a != nil {
			n++
		}
	}
	return n
}

// reap frees the slots of lost rails and returns the longest time that one of them worked.
func (d *railDialer) reap() (lasted time.Duration) {
	for slot, a := range d.slots {
		if a == nil || !a.rail.isDying() || d.c.cause() != nil {
			continue
		}
		<-a.rail.gone
		d.slots[slot] = nil
		d.c.in.history.lost(a.path, a.gid)
		d.c.in.log.Warn("verbs: rail failed; continuing with the others", "node", d.c.node,
			"device", a.local.device, "port", a.local.number, "err", a.rail.reason())
		lasted = max(lasted, time.Since(a.rail.created))
	}
	return lasted
}

// refresh fetches the node's current ports.
func (d *railDialer) refresh(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, railTimeout)
	defer cancel()
	b, err := d.remote.Accept(ctx, offer{token: d.node.token}.encode())
	if err != nil {
		return err
	}
	a, err := decodeAnswer(b)
	if err != nil {
		return err
	}
	d.node = a
	return nil
}

// fill runs one round of attempts to fill the free slots. It returns the first few errors.
func (d *railDialer) fill(ctx context.Context) error {
	local := d.c.in.devices.ports()
	client := infosOf(local)
	d.goal = min(max(d.goal, min(potential(client), potential(d.node.ports))), len(d.slots))
	pairs := pairPorts(client, d.node.ports, func(c, n int) uint64 {
		// Prefer the client's NUMA node, and otherwise spread connections evenly.
		rank := maphash.Comparable(d.seed, [2]int{c, n}) >> 1
		if !slices.Contains(d.c.in.numaNodes, local[c].numaNode) {
			rank |= 1 << 63
		}
		return rank
	})
	if len(pairs) == 0 {
		return fmt.Errorf("%w: verbs: no compatible ports: this host has %s; the node has %s",
			rdma.ErrUnsupported, describePorts(client), describePorts(d.node.ports))
	}

	const maxErrors = 4
	var errs []error
	tries := make([]int, len(pairs))
	results := make(chan *attempt)
	pending := 0
	for budget := len(d.slots) + extraAttempts; ; {
		for budget > 0 && ctx.Err() == nil {
			a := d.next(local, pairs, tries)
			if a == nil {
				break
			}
			budget--
			pending++
			go func() {
				a.open(ctx, d.c, d.remote)
				results <- a
			}()
		}
		if pending == 0 {
			return errors.Join(errs...)
		}
		a := <-results
		pending--
		if a.err == nil {
			d.gid = a.gid
			d.c.in.history.opened(a.path, a.gid)
			continue
		}
		d.slots[a.slot] = nil
		if !errors.Is(d.c.cause(), rdma.ErrClosed) {
			d.c.in.history.failed(a.path, a.unreachable)
		}
		if len(errs) < maxErrors && ctx.Err() == nil {
			errs = append(errs, fmt.Errorf("%s to the node's %s: %w", a.local, a.remote, a.err))
		}
	}
}

// potential counts the ports that are usable or may become so.
func potential(ports []portInfo) int {
	return len(indexesOf(ports, func(p portInfo) bool { return p.state != rdma.PortExcluded }))
}

// next assigns a free slot to the best available pair. It returns nil if either is lacking. tries
// counts this round's attempts for each pair.
func (d *railDialer) next(local []localPort, pairs []portPair, tries []int) *attempt {
	slot := slices.Index(d.slots, nil)
	if slot < 0 {
		return nil
	}
	paths := make([]pathID, len(pairs))
	states := make([]pathState, len(pairs))
	for i, p := range pairs {
		paths[i] = pathID{node: d.c.node, client: local[p.client].id(), remote: d.node.ports[p.node].id()}
		states[i] = d.c.in.history.get(paths[i])
	}
	established := len(*d.c.alive.Load()) > 0
	available := func(i int) bool {
		// Until a rail works, the fault may lie with the choice of GIDs.
		otherGIDs := !established && states[i].unreachable > 0 && tries[i] < len(pairs[i].gids)
		return (tries[i] == 0 || otherGIDs) && !d.usesPortOf(paths[i])
	}
	i := nextPair(pairs, states, available)
	if i < 0 && !established && !d.usesRegularPair() {
		// Every regular pair has just failed, so the client would otherwise go without RDMA.
		i = leastFailed(states, available)
	}
	if i < 0 {
		return nil
	}
	p := pairs[i]
	tries[i]++
	d.serial++
	a := &attempt{
		slot:   slot,
		serial: d.serial,
		path:   paths[i],
		local:  local[p.client],
		remote: d.node.ports[p.node],
		speed:  p.speed,
		spare:  p.spare,
		gid:    states[i].gid,
		fabric: d.node.fabric,
		token:  d.node.token,
	}
	if established && !states[i].worked {
		a.gid = d.gid
	}
	if len(p.gids) > 0 {
		a.gid %= len(p.gids)
		a.gids = p.gids[a.gid]
	}
	d.slots[slot] = a
	return a
}

func (d *railDialer) usesRegularPair() bool {
	return slices.ContainsFunc(d.slots, func(a *attempt) bool { return a != nil && !a.spare })
}

func (d *railDialer) usesPortOf(p pathID) bool {
	return slices.ContainsFunc(d.slots, func(a *attempt) bool {
		return a != nil && (a.path.client == p.client || a.path.remote == p.remote)
	})
}

// open opens the rail and adds it to the connection, or leaves nothing behind.
func (a *attempt) open(ctx context.Context, c *conn, remote rdma.Remote) {
	ctx, cancel := context.WithTimeout(ctx, railTimeout)
	defer cancel()
	r, err := a.handshake(ctx, c, remote)
	if err == nil {
		err = r.awaitHello(ctx)
		a.unreachable = err != nil
	}
	if err == nil {
		err = c.useRail(r)
	}
	if err == nil {
		a.rail = r
		return
	}
	a.err = err
	if r != nil {
		r.fail(err)
		<-r.gone
	}
}

// handshake creates a queue pair on each host and connects them. It returns the client's queue
// pair even on error, if it got as far as creating one.
func (a *attempt) handshake(ctx context.Context, c *conn, remote rdma.Remote) (*rail, error) {
	gid, _ := a.local.spec.entry(a.gids.client) // the pair was made from these entries
	params := pathParams{spec: a.local.spec, gid: gid, fabric: a.fabric.forLink(a.local.link)}
	if a.local.link == ibv.LinkInfiniBand {
		index, ok := pkeyIndex(params.spec.pkeys, a.remote.pkey)
		if !ok {
			a.unreachable = true
			return nil, fmt.Errorf("%w: verbs: the node uses P_Key %#04x, but this port has %s; add the port to that partition",
				rdma.ErrUnsupported, a.remote.pkey, pkeyList(params.spec.pkeys))
		}
		params.spec.pkeyIndex = index
	}
	// Create the key table before waiting. Once another rail works and a region has been added, a new
	// table needs the keys of all the node's regions.
	keys, complete := c.keysFor(a.remote.deviceID)
	endCreation, err := a.local.n.handshakes.beginCreation(ctx)
	if err != nil {
		return nil, err
	}
	r, own, err := c.newRail(a.local.n, params, keys, rdma.Rail{
		Device:        a.local.device,
		Port:          a.local.number,
		RemoteDevice:  a.remote.device,
		RemotePort:    a.remote.number,
		BitsPerSecond: a.speed,
		TrafficClass:  int(a.fabric.trafficClass),
	})
	endCreation()
	if err != nil {
		return nil, err
	}
	b, err := remote.Accept(ctx, railOffer{
		token:    a.token,
		slot:     uint8(a.slot),
		serial:   a.serial,
		deviceID: a.remote.deviceID,
		port:     uint8(a.remote.number),
		gid:      a.gids.node,
		wantKeys: !complete,
		side:     own,
	}.encode())
	if err != nil {
		return r, err
	}
	answer, err := decodeRailAnswer(b)
	if err != nil {
		return r, err
	}
	if answer.noRoute != "" {
		a.unreachable = true
		return r, fmt.Errorf("%w: verbs: the node has no route to %s: %s",
			rdma.ErrUnsupported, params.gid.GID, answer.noRoute)
	}
	if !complete {
		if err := c.addKeys(keys, answer.keys); err != nil {
			return r, err
		}
	}
	err = r.connect(ctx, answer.side)
	a.unreachable = err != nil
	return r, err
}
