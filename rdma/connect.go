package rdma

import "context"

// Remote is a client's control channel to one Domain.
type Remote struct {
	// Accept delivers an offer to Domain.Accept and returns the answer. It may be called
	// concurrently, and for as long as the connection is open.
	Accept func(ctx context.Context, offer []byte) (answer []byte, err error)
	// Targets is the number of targets that the client reads from, or zero if it is unknown. The
	// more there are, the fewer resources a provider spends on each.
	Targets int
}

// Connect runs the handshake with a remote domain. ctx applies only to this call.
func Connect(ctx context.Context, in Initiator, remote Remote) (Conn, error) {
	dial, err := in.Prepare(ctx)
	if err != nil {
		return nil, err
	}
	if binder, ok := dial.(Binder); ok {
		binder.Bind(remote)
	}
	answer, err := remote.Accept(ctx, dial.Offer())
	if err != nil {
		dial.Abort()
		return nil, err
	}
	return dial.Connect(ctx, answer)
}

// Binder is implemented by dials whose connections send further offers after the first, to open
// and replace their rails or auxiliary connections. Connect calls Bind before Dial.Connect.
type Binder interface {
	Bind(Remote)
}

// Multirail is implemented by connections that consist of several rails. Such a connection is
// established as soon as one rail works, and the others follow in the background.
type Multirail interface {
	// Rails returns the rails that work now, sorted by device and port.
	Rails() []Rail
	// AwaitRails waits until the first attempts to open the rails have ended. It returns ctx.Err(),
	// or the reasons why some of them failed.
	AwaitRails(ctx context.Context) error
}

// A Rail is a path between a port of one of the client's devices and a port of the target.
type Rail struct {
	Device       string `json:"device"`
	Port         int    `json:"port"`
	RemoteDevice string `json:"remote_device"`
	RemotePort   int    `json:"remote_port"`
	// BitsPerSecond is the speed of the slower port, or zero if it is unknown.
	BitsPerSecond uint64 `json:"bits_per_second"`
	// TrafficClass is that of the rail's packets if it uses RoCE. The target chooses it.
	TrafficClass int `json:"traffic_class"`
	// Bytes counts the bytes read since the rail was opened.
	Bytes uint64 `json:"bytes"`
}
