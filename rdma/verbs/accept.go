package verbs

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/rdma"
)

// Accept implements rdma.Domain. A connection's first offer creates its endpoint. Later offers open
// rails or ask for the current ports; the client decides which ports to pair.
func (d *domain) Accept(ctx context.Context, peer rdma.Peer, b []byte) ([]byte, rdma.Endpoint, error) {
	if err := ctx.Err(); err != nil {
		return nil, nil, fmt.Errorf("%w: verbs: accept: %w", rdma.ErrTimeout, err)
	}
	if bytes.HasPrefix(b, []byte(railOfferMagic)) {
		a, err := d.acceptRail(ctx, peer, b)
		if err != nil {
			return nil, nil, err
		}
		return a.encode(), nil, nil
	}
	o, err := decodeOffer(b)
	if err != nil {
		return nil, nil, err
	}
	ports := d.t.devices.current.Load()
	a := answer{
		nonce:  o.nonce,
		token:  o.token,
		node:   d.t.cfg.NodeID,
		boot:   d.t.cfg.BootID,
		fabric: d.t.p.fabric(),
		ports:  d.offeredPorts(ports),
	}
	if o.token != (nonce{}) {
		if _, err := d.endpoint(peer, o.token); err != nil {
			return nil, nil, err
		}
		return a.encode(), nil, nil
	}
	if !slices.ContainsFunc(a.ports, portInfo.usable) {
		return nil, nil, cmp.Or(d.checkOpen(), rdma.CheckPorts(portStates(ports, d)), errPortUnavailable)
	}
	ep, err := d.newEndpoint(peer)
	if err != nil {
		return nil, nil, err
	}
	a.token = ep.token
	return a.encode(), ep, nil
}

// offeredPorts returns the ports as the domain's clients see them.
func (d *domain) offeredPorts(ports *portSet) []portInfo {
	infos := infosOf(ports.ports)
	for i, p := range ports.ports {
		if !p.usable() {
			continue
		}
		id, err := d.servingID(p.n)
		infos[i].deviceID = id
		if err != nil {
			infos[i].state = rdma.PortUnavailable
		}
	}
	return infos
}

var (
	errNoEndpoint      = fmt.Errorf("%w: verbs: the connection has expired or was closed", rdma.ErrHandshake)
	errPortUnavailable = fmt.Errorf("%w: verbs: the node's port or address is no longer available", rdma.ErrConnLost)
)

// endpoint returns the peer's open endpoint with the given token.
func (d *domain) endpoint(peer rdma.Peer, token nonce) (*endpoint, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	ep := d.mu.endpoints[token]
	if ep == nil || ep.peer != peer || d.mu.closed {
		return nil, errNoEndpoint
	}
	return ep, nil
}

// acceptRail creates a queue pair for an existing endpoint.
func (d *domain) acceptRail(ctx context.Context, peer rdma.Peer, b []byte) (railAnswer, error) {
	o, err := decodeRailOffer(b)
	if err != nil {
		return railAnswer{}, err
	}
	if _, err := d.endpoint(peer, o.token); err != nil {
		return railAnswer{}, err
	}
	isOffered := func(p localPort) bool {
		id, err := d.servingID(p.n)
		return err == nil && id == o.deviceID && p.number == int(o.port)
	}
	ports := d.t.devices.ports()
	i := slices.IndexFunc(ports, isOffered)
	if i < 0 {
		return railAnswer{}, errPortUnavailable
	}
	port := ports[i]
	gid, ok := port.spec.entry(o.gid)
	if !ok {
		return railAnswer{}, errPortUnavailable
	}
	endSlot, err := port.n.handshakes.beginSlot(ctx, slotID{o.token, o.slot})
	if err != nil {
		return railAnswer{}, err
	}
	defer endSlot()
	end, err := port.n.handshakes.beginWith(ctx, o.addr)
	if err != nil {
		return railAnswer{}, err
	}
	defer end()

	d.life.RLock()
	defer d.life.RUnlock()
	ep, err := d.endpoint(peer, o.token) // it may have ended meanwhile
	if err != nil {
		return railAnswer{}, err
	}
	if !isOffered(port) {
		return railAnswer{}, errPortUnavailable
	}
	device := d.device(port.n)
	r := &servedRail{
		ep:         ep,
		tn:         device.tn,
		pd:         device.pd,
		byeSent:    make(chan struct{}),
		pathParams: pathParams{spec: port.spec, gid: gid, fabric: d.t.p.fabric().forLink(port.link)},
	}
	own, err := ep.openRail(ctx, r, o)
	if noRoute := (noRouteError{}); errors.As(err, &noRoute) {
		return railAnswer{noRoute: noRoute.Error()}, nil
	}
	if err != nil {
		return railAnswer{}, err
	}
	if !isOffered(port) { // it stopped before there was a rail to close
		r.close()
		return railAnswer{}, errPortUnavailable
	}
	a := railAnswer{side: own}
	if o.wantKeys {
		a.keys = d.keysOn(port.n)
	}
	return a, nil
}

// noRouteError means that a port cannot reach the client's, which should try another pair.
type noRouteError struct{ error }

// keysOn returns the regions' remote keys on device n.
func (d *domain) keysOn(n *nic) []regionKey {
	d.mu.Lock()
	defer d.mu.Unlock()
	var keys []regionKey
	for id, r := range d.mu.regions {
		if !r.pending && r.mrs[n] != nil {
			keys = append(keys, regionKey{id: id, rkey: r.mrs[n].RKey()})
		}
	}
	return keys
}
