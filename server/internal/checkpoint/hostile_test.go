package checkpoint_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/dynamicpb"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// hostileClient makes up requests from extreme numbers and from the keys and IDs that a node knows,
// so that many of them pass validation and reach the state machine.
type hostileClient struct {
	*rand.Rand
	namespace uint32
	ids       [][]byte // of blobs
	prefix    []byte   // of its keys
}

func (c *hostileClient) number() uint64 {
	return servertest.OneOf[uint64](c.Rand, 0, 1, 1, 1, 2, 1000, math.MaxInt32, math.MaxUint32, 1<<60, math.MaxInt64,
		1<<63, math.MaxUint64)
}

func (c *hostileClient) id() []byte { return servertest.OneOf(c.Rand, c.ids[max(len(c.ids)-6, 0):]...) }

func (c *hostileClient) manifest() []byte {
	m := layout.Manifest{Size: int64(c.number()), ChunkSize: int(c.number()), ID: layout.ValueID(c.id())}
	if c.IntN(3) == 0 {
		m.Size, m.ChunkSize = 0, 0
		for range 1 + c.IntN(3) {
			e := layout.Extent{
				ID:        layout.ValueID(c.id()),
				Length:    int64(c.number()),
				ChunkSize: 1000,
				BlobSize:  int64(c.number()),
			}
			m.Extents = append(m.Extents, e)
			m.Size += e.Length
		}
	}
	return m.Encode()
}

func (c *hostileClient) bytes(field protoreflect.Name) []byte {
	if c.IntN(10) == 0 {
		return servertest.OneOf(c.Rand, nil, []byte{0xff}, []byte(layout.ChunkPrefix),
			layout.ChunkKey(layout.ValueID(c.id()), 0),
			layout.IndexKey(2, 0), make([]byte, layout.MaxKeySize), make([]byte, layout.MaxKeySize+1))
	}
	switch field {
	case "id", "ids", "blob_id", "referrer", "part_of":
		return c.id()
	case "value", "manifest":
		return c.manifest()
	case "attributes", "directory":
		return nil
	}
	return slices.Concat(c.prefix, servertest.OneOf(c.Rand, []byte("a"), []byte("b")))
}

func (c *hostileClient) value(f protoreflect.FieldDescriptor) protoreflect.Value {
	switch f.Kind() {
	case protoreflect.BoolKind:
		return protoreflect.ValueOfBool(c.IntN(3) > 0)
	case protoreflect.EnumKind:
		return protoreflect.ValueOfEnum(protoreflect.EnumNumber(c.IntN(5) - 1))
	case protoreflect.Int32Kind:
		return protoreflect.ValueOfInt32(int32(c.number()))
	case protoreflect.Int64Kind:
		return protoreflect.ValueOfInt64(int64(c.number()))
	case protoreflect.Uint32Kind, protoreflect.Fixed32Kind:
		if f.Name() == "namespace_id" && c.IntN(10) > 0 {
			return protoreflect.ValueOfUint32(c.namespace)
		}
		return protoreflect.ValueOfUint32(uint32(c.number()))
	case protoreflect.Uint64Kind, protoreflect.Fixed64Kind:
		return protoreflect.ValueOfUint64(c.number())
	case protoreflect.StringKind:
		return protoreflect.ValueOfString(servertest.OneOf(c.Rand, "", "mine", "theirs"))
	case protoreflect.BytesKind:
		return protoreflect.ValueOfBytes(c.bytes(f.Name()))
	case protoreflect.MessageKind:
		return protoreflect.ValueOfMessage(c.message(f.Message()))
	}
	return f.Default()
}

func (c *hostileClient) message(d protoreflect.MessageDescriptor) *dynamicpb.Message {
	m := dynamicpb.NewMessage(d)
	for i := range d.Fields().Len() {
		f := d.Fields().Get(i)
		optional := f.Name() == "part_of" || (f.Message() != nil && f.Name() != "part")
		switch {
		case f.IsMap() || (optional && c.IntN(3) > 0):
		case f.IsList():
			for range c.IntN(3) {
				m.Mutable(f).List().Append(c.value(f))
			}
		default:
			m.Set(f, c.value(f))
		}
	}
	return m
}

// attack sends random requests to the unary methods of each file's first service, on the first node.
func (c *hostileClient) attack(
	ctx context.Context, cluster *servertest.Cluster, requests int, files ...protoreflect.FileDescriptor,
) {
	var methods []protoreflect.MethodDescriptor
	for _, file := range files {
		all := file.Services().Get(0).Methods()
		for i := range all.Len() {
			if m := all.Get(i); !m.IsStreamingClient() && !m.IsStreamingServer() {
				methods = append(methods, m)
			}
		}
	}
	for range requests {
		method := servertest.OneOf(c.Rand, methods...)
		req := c.message(method.Input())
		resp := dynamicpb.NewMessage(method.Output())
		call, cancel := context.WithTimeout(ctx, time.Second)
		err := cluster.Conns[0].Invoke(call, fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name()), req, resp)
		cancel()
		if err == nil && method.Name() == "Begin" {
			c.ids = append(c.ids, resp.Get(method.Output().Fields().ByName("id")).Bytes())
		}
		require.NoError(cluster.T, cluster.Nodes[0].Life.Damage(), "%s %v", method.Name(), req)
		require.NoError(cluster.T, cluster.Nodes[0].Life.Err(), "%s %v", method.Name(), req)
	}
}

// A writer that sends no chunks gets no piece confirmed, whatever it claims, and leaves no files behind.
func TestHostileWriterOfPieces(t *testing.T) {
	testutil.Slow(t)
	seed := testutil.Seed(t)
	withPlaced(t, 1, func(t *testing.T, w placedFixture) {
		namespace := w.Nodes[0].Cluster.Namespaces.ByName("runs").GetId()
		c := &hostileClient{
			Rand:      rand.New(rand.NewPCG(seed, 0)),
			namespace: namespace,
			ids:       [][]byte{{3: 1, 15: 0}},
			prefix:    layout.WriteBackKey(namespace, nil),
		}
		pieces := kvdv1.File_kvd_v1_piece_proto
		c.attack(servertest.WithToken(t.Context(), servertest.RootToken), w.Cluster, 3000,
			kvdv1.File_kvd_v1_blob_proto, kvdv1.File_kvd_v1_holder_proto, pieces, pieces, pieces)
		require.NotEmpty(t, w.copyFiles(0), "too few requests were valid")
		for _, p := range w.records() {
			require.Empty(t, holdersOf(p))
		}
		servertest.Within(t, time.Minute, "all files to be deleted", func() bool { return len(w.copyFiles(0)) == 0 })
	})
}

// No request crashes a node, damages a shard or touches a namespace that the token has no right to.
func TestHostileRequests(t *testing.T) {
	testutil.Slow(t)
	seed := testutil.Seed(t)
	servertest.Virtual(t, func(t *testing.T) {
		g := servertest.StartAuth(t, 1, 1, func(cfg *server.Config) {
			cfg.ChunkGrace = time.Second
			cfg.Auth.AllowPlaintext = true
		})
		theirs := g.CreateNamespace("theirs")
		root := servertest.WithToken(t.Context(), g.Root)
		_, err := g.KVClient(0).Put(root, &kvdv1.PutRequest{NamespaceId: theirs, Key: []byte("a"), Value: []byte("kept")})
		require.NoError(t, err)
		shard := g.Nodes[0].Store.Replicas.Get(1)
		usage := shard.Usage(theirs)
		c := &hostileClient{
			Rand: rand.New(rand.NewPCG(seed, 0)), namespace: g.CreateNamespace("mine"), ids: [][]byte{{3: 1, 15: 0}},
		}
		ctx := servertest.WithToken(t.Context(), g.CreateToken(0, "mine:read,write"))

		c.attack(ctx, g.Cluster, 5000,
			kvdv1.File_kvd_v1_kv_proto, kvdv1.File_kvd_v1_blob_proto, kvdv1.File_kvd_v1_operator_proto)
		require.Greater(t, shard.AppliedIndex(), uint64(500), "too few requests were valid")
		<-time.After(10 * time.Second) // for the sweeper
		require.NoError(t, g.Nodes[0].Life.Damage())
		require.Equal(t, usage, shard.Usage(theirs))
		got, err := g.KVClient(0).Get(root, &kvdv1.GetRequest{NamespaceId: theirs, Key: []byte("a")})
		require.NoError(t, err)
		require.Equal(t, "kept", string(got.GetValue()))
	})
}
