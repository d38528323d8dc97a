package verbs

// message is the type of a control message, sent as the immediate data of an empty SEND. READs are
// invisible to the target, so the client announces its connection (msgHello). Either side sends
// msgBye before closing.
type message uint32

const (
	msgHello message = 1 + iota
	msgBye
)

// bye is the reason code carried by msgBye.
type bye uint32

const (
	byeRevoked bye = 1 + iota // the target revoked the connection
	byeRail                   // only this queue pair closes; its port or device is unavailable
	byeLeft                   // the client closed the connection
)

func (m message) with(value uint32) uint32 { return uint32(m)<<24 | value&maxNumber24 }

func parseMessage(imm uint32) (message, uint32) { return message(imm >> 24), imm & maxNumber24 }

// The top two bits of a work request ID encode the request type, because a failed completion has no
// valid opcode. The ID of a READ has neither bit set.
const (
	idRecv    = 1 << 63
	idMessage = 1 << 62
	idNumber  = idMessage - 1
)

const (
	// messageSlots is the number of send queue entries reserved for control messages.
	messageSlots = 4
	// byeSlots is the size of a target's send queue. It sends at most one msgBye for the rail and
	// one for the connection.
	byeSlots = 2
	// recvSlots is the number of receive requests. They are posted once, because a peer sends at most
	// one msgHello and two msgBye.
	recvSlots = 4
)
