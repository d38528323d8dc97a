package tcp

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"io"
	mrand "math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

type authority struct {
	tb   testing.TB
	ca   *testutil.CA
	pool *x509.CertPool
}

func newAuthority(tb testing.TB) *authority {
	a := &authority{tb: tb, ca: testutil.NewCA(tb, "test CA"), pool: x509.NewCertPool()}
	a.pool.AppendCertsFromPEM(a.ca.PEM)
	return a
}

// issue signs a certificate for the given names, or for 127.0.0.1 if there are none.
func (a *authority) issue(notAfter time.Time, names ...string) tls.Certificate {
	if len(names) == 0 {
		names = []string{"127.0.0.1"}
	}
	pair, err := tls.X509KeyPair(a.ca.Issue("test", notAfter, names...))
	require.NoError(a.tb, err)
	return pair
}

func (a *authority) certificate(names ...string) tls.Certificate {
	a.tb.Helper()
	return a.issue(time.Now().Add(time.Hour), names...)
}

func serving(certs ...tls.Certificate) *tls.Config { return &tls.Config{Certificates: certs} }

func (a *authority) trusting() *tls.Config { return &tls.Config{RootCAs: a.pool} }

// mutualTLS returns a provider configured for mutual TLS.
func mutualTLS(tb testing.TB) Provider {
	tb.Helper()
	a := newAuthority(tb)
	server := serving(a.certificate())
	client := a.trusting()
	server.ClientAuth = tls.RequireAndVerifyClientCert
	server.ClientCAs = a.pool
	client.Certificates = []tls.Certificate{a.certificate()}
	return Provider{ServerTLS: server, ClientTLS: client}
}

// inBothModes runs a test with and without TLS.
func inBothModes(t *testing.T, run func(t *testing.T, p Provider)) {
	t.Run("plain", func(t *testing.T) { run(t, Provider{}) })
	t.Run("tls", func(t *testing.T) { run(t, mutualTLS(t)) })
}

// tryConnect connects using p's client settings and closes the endpoint on failure.
func (r *rig) tryConnect(p Provider) (rdma.Conn, error) {
	r.tb.Helper()
	in, err := p.NewInitiator(rdma.InitiatorConfig{ConnectTimeout: waitTimeout})
	require.NoError(r.tb, err)
	r.tb.Cleanup(func() { require.NoError(r.tb, in.Close()) })
	d, err := in.Prepare(context.Background())
	require.NoError(r.tb, err)
	answer, ep, err := r.domain.Accept(context.Background(), rdma.Peer{Name: r.tb.Name()}, d.Offer())
	require.NoError(r.tb, err)
	c, err := d.Connect(context.Background(), answer)
	if err != nil {
		require.NoError(r.tb, ep.Close())
		return nil, err
	}
	require.NoError(r.tb, c.AddRegion(1, r.memory.Size(), r.attr))
	return c, nil
}

// mustRead reads 64 bytes over c and checks that they match the target's memory.
func (r *rig) mustRead(c rdma.Conn) {
	r.tb.Helper()
	b := newBatch(rdma.Read{Region: 1, Offset: 64, Dst: make([]byte, 64)})
	c.Post(b)
	require.NoError(r.tb, await(r.tb, b))
	require.Equal(r.tb, r.memory.Bytes()[64:128], b.Reads[0].Dst)
}

func TestTLSVerification(t *testing.T) {
	ours := newAuthority(t)
	theirs := newAuthority(t)
	mutual := func() *tls.Config {
		cfg := serving(ours.certificate())
		cfg.ClientAuth = tls.RequireAndVerifyClientCert
		cfg.ClientCAs = ours.pool
		return cfg
	}
	with := func(cfg *tls.Config, change func(*tls.Config)) *tls.Config {
		change(cfg)
		return cfg
	}
	noIPAddress := func(err error) bool {
		var e x509.HostnameError
		return errors.As(err, &e) && net.ParseIP(e.Host) != nil
	}
	unknownAuthority := func(err error) bool { return errors.As(err, new(x509.UnknownAuthorityError)) }
	expired := func(err error) bool {
		var e x509.CertificateInvalidError
		return errors.As(err, &e) && e.Reason == x509.Expired
	}
	for name, c := range map[string]struct {
		server   *tls.Config
		client   *tls.Config
		wantErr  string // expected text of an error that wantType does not identify
		wantType func(error) bool
	}{
		"address in certificate": {server: serving(ours.certificate()), client: ours.trusting()},
		"name from certificate":  {server: serving(ours.certificate("*.test", "kvd-1.test")), client: ours.trusting()},
		"wildcard only": {
			server: serving(ours.certificate("*.test")), client: ours.trusting(), wantType: noIPAddress,
		},
		"client overrides server name": {
			server:  serving(ours.certificate("kvd-1.test")),
			client:  with(ours.trusting(), func(c *tls.Config) { c.ServerName = "kvd-9.test" }),
			wantErr: "not kvd-9.test",
		},
		"other CA": {server: serving(ours.certificate()), client: theirs.trusting(), wantType: unknownAuthority},
		"expired": {
			server: serving(ours.issue(time.Now().Add(-time.Minute))), client: ours.trusting(), wantType: expired,
		},
		"plain listener, TLS client": {client: ours.trusting(), wantErr: "plaintext"},
		"TLS listener, plain client": {server: serving(ours.certificate()), wantErr: "requires TLS"},
		"mutual": {
			server: mutual(), client: with(ours.trusting(), func(c *tls.Config) {
				c.Certificates = []tls.Certificate{ours.certificate("a client")}
			}),
		},
		"mutual, no certificate": {server: mutual(), client: ours.trusting(), wantErr: "certificate required"},
		"mutual, other CA's certificate": {
			server: mutual(),
			// Use the callback, because crypto/tls would not offer a certificate from an unlisted
			// CA.
			client: with(ours.trusting(), func(c *tls.Config) {
				cert := theirs.certificate("a client")
				c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
			}),
			wantErr: "remote error",
		},
		"old TLS": {
			server:  serving(ours.certificate()),
			client:  with(ours.trusting(), func(c *tls.Config) { c.MaxVersion = tls.VersionTLS12 }),
			wantErr: "no supported versions",
		},
		"GetConfigForClient": {
			server: &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
				return serving(ours.certificate("kvd-1.test")), nil
			}},
			client: ours.trusting(),
		},
		"GetCertificate": {
			server: &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
				cert := ours.certificate("kvd-1.test")
				return &cert, nil
			}},
			client: ours.trusting(),
		},
		"GetConfigForClient without ClientCAs": {
			server: &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
				return with(serving(ours.certificate()), func(c *tls.Config) { c.ClientAuth = tls.RequireAndVerifyClientCert }), nil
			}},
			client: ours.trusting(), wantErr: "remote error",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newUnconnected(t, Provider{ServerTLS: c.server}, 4096)
			conn, err := r.tryConnect(Provider{ClientTLS: c.client})
			if c.wantErr != "" || c.wantType != nil {
				require.ErrorIs(t, err, rdma.ErrHandshake)
				require.ErrorContains(t, err, c.wantErr)
				require.True(t, c.wantType == nil || c.wantType(err), "%v", err)
				require.Zero(t, r.target.Stats().Accepted)
				return
			}
			require.NoError(t, err)
			r.mustRead(conn)
		})
	}
}

// Rotated certificates and client CAs apply to all new connections, even from returning clients.
// Existing connections keep working.
func TestTLSReload(t *testing.T) {
	old := newAuthority(t)
	renewed := newAuthority(t)
	config := func(a *authority) *tls.Config {
		cfg := serving(a.certificate())
		cfg.ClientAuth = tls.RequireAndVerifyClientCert
		cfg.ClientCAs = a.pool
		return cfg
	}
	var now atomic.Pointer[tls.Config]
	now.Store(config(old))
	r := newUnconnected(t, Provider{ServerTLS: &tls.Config{
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return now.Load(), nil },
	}}, 4096)
	client := func(a *authority) Provider {
		cert := a.certificate()
		cfg := &tls.Config{RootCAs: x509.NewCertPool(), ClientSessionCache: tls.NewLRUClientSessionCache(8)}
		cfg.RootCAs.AppendCertsFromPEM(old.ca.PEM)
		cfg.RootCAs.AppendCertsFromPEM(renewed.ca.PEM)
		cfg.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &cert, nil }
		return Provider{ClientTLS: cfg}
	}
	ofOld := client(old)
	ofNew := client(renewed)
	before, err := r.tryConnect(ofOld)
	require.NoError(t, err)
	_, err = r.tryConnect(ofNew)
	require.ErrorIs(t, err, rdma.ErrHandshake)

	now.Store(config(renewed))
	_, err = r.tryConnect(ofOld)
	require.ErrorIs(t, err, rdma.ErrHandshake)
	after, err := r.tryConnect(ofNew)
	require.NoError(t, err)
	r.mustRead(after)
	r.mustRead(before)
}

// The target closes connections with an invalid TLS handshake. A valid token sent in plaintext is
// neither accepted nor consumed.
func TestTLSInvalidHandshake(t *testing.T) {
	a := newAuthority(t)
	hello := clientHello(t, a.trusting())
	secureThen := func(cfg *tls.Config, send []byte) func(*testing.T, net.Conn) {
		return func(t *testing.T, nc net.Conn) {
			tc := tls.Client(nc, cfg)
			if err := tc.Handshake(); err == nil {
				_, _ = tc.Write(send) // the target may already have timed out
			}
		}
	}
	send := func(b []byte) func(*testing.T, net.Conn) {
		return func(_ *testing.T, nc net.Conn) { _, _ = nc.Write(b) }
	}
	insecure := func(change func(*tls.Config)) *tls.Config {
		cfg := &tls.Config{RootCAs: a.pool, ServerName: "127.0.0.1", NextProtos: []string{alpn}}
		change(cfg)
		return cfg
	}
	for name, act := range map[string]func(t *testing.T, nc net.Conn){
		"nothing":           send(nil),
		"http":              send([]byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n")),
		"half a hello":      send(hello[:len(hello)/2]),
		"hello and silence": send(hello),
		"hello, damaged":    send(append(bytes.Clone(hello[:40]), bytes.Repeat([]byte{0xff}, len(hello)-40)...)),
		"a record too long": send([]byte{0x16, 3, 1, 0xff, 0xff, 1, 2, 3}),
		"TLS and silence":   secureThen(insecure(func(*tls.Config) {}), nil),
		"TLS and http":      secureThen(insecure(func(*tls.Config) {}), bytes.Repeat([]byte("GET /"), 20)),
		"TLS and no token":  secureThen(insecure(func(*tls.Config) {}), encodeHello(token{9})),
		"TLS 1.2": secureThen(insecure(func(c *tls.Config) {
			c.MaxVersion = tls.VersionTLS12
		}), encodeHello(token{9})),
		"wrong ALPN protocol": secureThen(insecure(func(c *tls.Config) {
			c.NextProtos = []string{"h2"}
		}), encodeHello(token{9})),
		"no ALPN": secureThen(insecure(func(c *tls.Config) { c.NextProtos = nil }), encodeHello(token{9})),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newUnconnected(t, Provider{ServerTLS: serving(a.certificate()), HandshakeTimeout: 200 * time.Millisecond}, 4096)
			nc, err := net.Dial("tcp", r.target.ln.Addr().String())
			require.NoError(t, err)
			defer nc.Close()
			require.NoError(t, nc.SetDeadline(time.Now().Add(waitTimeout)))
			act(t, nc)
			_, err = io.Copy(io.Discard, nc)
			require.False(t, err != nil && isTimeout(err), "the target did not hang up")
			require.Zero(t, r.target.Stats().Accepted)
		})
	}
	t.Run("a good token in plain text", func(t *testing.T) {
		r := newUnconnected(t, Provider{ServerTLS: serving(a.certificate())}, 4096)
		encoded, ep, err := r.domain.Accept(context.Background(), rdma.Peer{}, offer{}.encode())
		require.NoError(t, err)
		good, err := decodeAnswer(encoded)
		require.NoError(t, err)
		nc, err := net.Dial("tcp", r.target.ln.Addr().String())
		require.NoError(t, err)
		defer nc.Close()
		require.NoError(t, nc.SetDeadline(time.Now().Add(waitTimeout)))
		_, err = nc.Write(encodeHello(good.token))
		require.NoError(t, err)
		_, err = io.Copy(io.Discard, nc)
		require.False(t, err != nil && isTimeout(err), "the target did not hang up")
		require.Zero(t, r.target.Stats().Accepted)

		in, err := Provider{ClientTLS: a.trusting()}.NewInitiator(rdma.InitiatorConfig{})
		require.NoError(t, err)
		d, err := in.Prepare(context.Background())
		require.NoError(t, err)
		_, err = d.Connect(context.Background(), encoded)
		require.NoError(t, err)
		require.NoError(t, in.Close())
		<-ep.Done()
	})
}

// clientHello returns the TLS ClientHello record for cfg.
func clientHello(t *testing.T, cfg *tls.Config) []byte {
	here, there := net.Pipe()
	defer there.Close()
	go func() {
		defer here.Close()
		cfg := hardened(cfg)
		cfg.ServerName = "127.0.0.1"
		_ = tls.Client(here, cfg).Handshake()
	}()
	buf := make([]byte, 4096)
	n, err := there.Read(buf)
	require.NoError(t, err)
	require.Equal(t, n, 5+int(buf[3])<<8+int(buf[4]), "the ClientHello must be exactly one TLS record")
	return buf[:n]
}

// Sending the handshake one byte at a time does not extend its deadline.
func TestTLSTrickle(t *testing.T) {
	a := newAuthority(t)
	hello := clientHello(t, a.trusting())
	r := newUnconnected(t, Provider{ServerTLS: serving(a.certificate()), HandshakeTimeout: 300 * time.Millisecond}, 4096)
	nc, err := net.Dial("tcp", r.target.ln.Addr().String())
	require.NoError(t, err)
	defer nc.Close()
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = io.Copy(io.Discard, nc)
	}()
	beat := time.NewTicker(20 * time.Millisecond)
	defer beat.Stop()
	timeout := time.After(waitTimeout)
	for sent := 0; ; {
		select {
		case <-ended:
			require.Less(t, sent, len(hello), "the deadline must expire before the whole hello is sent")
			return
		case <-timeout:
			t.Fatal("the target did not close the connection")
		case <-beat.C:
			if sent < len(hello) {
				_, _ = nc.Write(hello[sent : sent+1])
				sent++
			}
		}
	}
}

// A man in the middle cannot obtain the token by using plaintext or an untrusted certificate.
func TestTLSTokenStaysHidden(t *testing.T) {
	ours := newAuthority(t)
	theirs := newAuthority(t)
	for name, attack := range map[string]func(net.Conn) net.Conn{
		"plaintext": func(nc net.Conn) net.Conn { return nc },
		"untrusted certificate": func(nc net.Conn) net.Conn {
			return tls.Server(nc, hardened(serving(theirs.certificate())))
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newUnconnected(t, Provider{ServerTLS: serving(ours.certificate()), ClientTLS: ours.trusting()}, 4096)
			ln, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			defer ln.Close()
			seen := make(chan []byte, 1)
			go func() {
				nc, err := ln.Accept()
				if err != nil {
					seen <- nil
					return
				}
				defer nc.Close()
				stream := attack(nc)
				// Impersonate the target to prompt the client for its token.
				_, _ = stream.Write(welcome{nodeID: 7, bootID: 0xb007, maxReadBytes: 1 << 20}.encode())
				got, _ := io.ReadAll(stream)
				seen <- got
			}()
			_, err = r.connectVia(ln.Addr().String())
			require.ErrorIs(t, err, rdma.ErrHandshake)
			got := <-seen
			r.target.mu.Lock()
			defer r.target.mu.Unlock()
			require.Len(t, r.target.mu.waiting, 1)
			for tok := range r.target.mu.waiting {
				require.NotContains(t, string(got), string(tok[:8]))
			}
			require.NotContains(t, string(got), string(helloMagic[:]))
		})
	}
}

// With TLS, corruption never produces wrong data, even in payloads without a transport checksum.
func TestTLSCorruptStream(t *testing.T) {
	p := mutualTLS(t)
	p.HandshakeTimeout = time.Second
	r := newUnconnected(t, p, 1<<20)
	seed := testutil.Seed(t)
	rnd := mrand.New(mrand.NewPCG(seed, 0))
	failed := 0
	for range 40 {
		up, down := corruptor(rnd)
		via := newProxy(t, r.target.ln.Addr().String(), up, down)
		c, err := r.connectVia(via.ln.Addr().String())
		if err != nil {
			failed++
			_ = via.ln.Close()
			continue
		}
		for range 30 {
			n := 1 + rnd.IntN(3000)
			offset := uint64(rnd.IntN(1 << 19))
			b := newBatch(rdma.Read{Region: 1, Offset: offset, Dst: make([]byte, n)})
			c.Post(b)
			if !b.Wait(context.Background(), 5*time.Second) {
				// A corrupted record length makes the reader wait indefinitely. Close the
				// connection, as a real client would.
				require.NoError(t, c.Close())
			}
			if err := await(t, b); err != nil {
				require.True(t, errors.Is(err, rdma.ErrConnLost) || errors.Is(err, rdma.ErrClosed), "%v", err)
				failed++
				break
			}
			require.True(t, bytes.Equal(r.memory.Bytes()[offset:][:n], b.Reads[0].Dst), "wrong data")
		}
		require.NoError(t, c.Close())
		_ = via.ln.Close()
	}
	require.Positive(t, failed, "the proxy never caused a failure")
}

// encrypt produces full-size records and includes any records that crypto/tls generated on its own.
func TestTLSEncrypt(t *testing.T) {
	r := newRig(t, mutualTLS(t), 4096)
	release := stall(r.conn)
	s := r.conn.send.tls
	const size = 128 << 10
	encrypted, err := s.encrypt(make([]byte, size))
	require.NoError(t, err)
	const fullRecord, overhead = 16 << 10, 22 // overhead: 5-byte header, type byte, 16-byte tag
	require.Len(t, encrypted, size+size/fullRecord*overhead)

	_, err = s.rec.Write([]byte("by the reader")) // simulate a key update reply
	require.NoError(t, err)
	encrypted, err = s.encrypt([]byte("x"))
	require.NoError(t, err)
	require.True(t, bytes.HasPrefix(encrypted, []byte("by the reader")))
	require.Empty(t, s.rec.take())
	require.NoError(t, r.conn.Close()) // the TLS stream is unusable after skipping records
	release()
}

func TestTLSRevoked(t *testing.T) {
	r := newRig(t, mutualTLS(t), 4<<20)
	var wg sync.WaitGroup
	for caller := range 8 {
		wg.Go(func() {
			for i := range 50 {
				at := uint64(caller*4096 + i*8)
				b := newBatch(rdma.Read{Region: 1, Offset: at, Dst: make([]byte, 1+i*1000)})
				r.conn.Post(b)
				b.Wait(context.Background(), time.Duration(i%3)*100*time.Microsecond)
				if !b.Completed() {
					b.Wait(context.Background(), waitTimeout)
				}
				if !b.Completed() || b.Err() != nil {
					t.Errorf("READ: complete %v, %v", b.Completed(), b.Err())
					return
				}
				if string(b.Reads[0].Dst) != string(r.memory.Bytes()[at:][:1+i*1000]) {
					t.Error("wrong data")
				}
			}
		})
	}
	wg.Wait()
	require.NoError(t, r.ep.Close())
	<-r.conn.Done()
	require.ErrorIs(t, r.conn.Err(), rdma.ErrRevoked)
}

// securedPair returns both ends of a TLS connection.
func securedPair(t *testing.T, keys io.Writer) (server, client *tlsConn) {
	p := mutualTLS(t)
	p.ServerTLS.KeyLogWriter = keys
	p.ClientTLS.ServerName = "127.0.0.1"
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	dialed := make(chan *net.TCPConn, 1)
	go func() {
		nc, err := net.Dial("tcp", ln.Addr().String())
		if err != nil {
			close(dialed)
			return
		}
		dialed <- nc.(*net.TCPConn)
	}()
	accepted, err := ln.Accept()
	require.NoError(t, err)
	under := <-dialed
	require.NotNil(t, under)
	done := make(chan error, 1)
	go func() {
		var err error
		server, err = secureServer(accepted.(*net.TCPConn), serverTLS(p.ServerTLS))
		done <- err
	}()
	client, err = secureClient(under, hardened(p.ClientTLS))
	require.NoError(t, err)
	require.NoError(t, <-done)
	t.Cleanup(func() {
		_ = server.Close()
		_ = client.Close()
	})
	return server, client
}

// arrive injects b into the read buffer as if it had arrived in one piece.
func (s *tlsConn) arrive(b []byte) {
	s.rec.r, s.rec.w = 0, copy(s.rec.in, b)
}

// One Read returns all complete records and leaves a partial record buffered.
func TestReadTakesAllRecords(t *testing.T) {
	server, client := securedPair(t, nil)
	var wire []byte
	for _, text := range []string{"one ", "two ", "three"} {
		encrypted, err := server.encrypt([]byte(text))
		require.NoError(t, err)
		wire = append(wire, encrypted...)
	}
	buf := make([]byte, 100)
	client.arrive(wire[:len(wire)-1])
	n, err := client.Read(buf)
	require.NoError(t, err)
	require.Equal(t, "one two ", string(buf[:n]))
	_, err = server.sock.Write(wire[len(wire)-1:])
	require.NoError(t, err)
	n, err = client.Read(buf)
	require.NoError(t, err)
	require.Equal(t, "three", string(buf[:n]))

	encrypted, err := server.encrypt(bytes.Repeat([]byte("x"), 40_000))
	require.NoError(t, err)
	client.arrive(encrypted)
	for got := 0; got < 40_000; { // data that does not fit is kept for the next Read
		n, err := client.Read(buf)
		require.NoError(t, err)
		require.Equal(t, 100, n)
		got += n
	}
}

// A peer may send a key update at any time. It must not block a Read that already has data, and the
// reply must go out with the next flush.
func TestKeyUpdate(t *testing.T) {
	var log bytes.Buffer
	server, client := securedPair(t, &log)
	if suite := server.tls.ConnectionState().CipherSuite; suite != tls.TLS_AES_128_GCM_SHA256 {
		t.Logf("not applicable: negotiated %s, but the test only implements AES-128-GCM", tls.CipherSuiteName(suite))
		return
	}
	var secret []byte
	for line := range strings.Lines(log.String()) {
		if f := strings.Fields(line); len(f) == 3 && f[0] == "SERVER_TRAFFIC_SECRET_0" {
			var err error
			secret, err = hex.DecodeString(f[2])
			require.NoError(t, err)
		}
	}
	require.NotEmpty(t, secret)
	const handshake, data = 22, 23
	updateRequested := []byte{24, 0, 0, 1, 1}
	next := expandLabel(t, secret, "traffic upd", 32)
	client.arrive(slices.Concat(
		encrypt13(t, secret, 0, data, []byte("before")),
		encrypt13(t, secret, 1, handshake, updateRequested),
	))
	buf := make([]byte, 100)
	n, err := client.Read(buf)
	require.NoError(t, err)
	require.Equal(t, "before", string(buf[:n]))
	client.arrive(encrypt13(t, next, 0, data, []byte("after")))
	n, err = client.Read(buf)
	require.NoError(t, err)
	require.Equal(t, "after", string(buf[:n]))

	_, err = client.Write([]byte("under the new key"))
	require.NoError(t, err)
	n, err = server.Read(buf)
	require.NoError(t, err)
	require.Equal(t, "under the new key", string(buf[:n]))
}

// expandLabel is HKDF-Expand-Label of RFC 8446 without a context.
func expandLabel(t *testing.T, secret []byte, label string, length int) []byte {
	info := []byte{byte(length >> 8), byte(length), byte(len("tls13 ") + len(label))}
	info = append(append(info, "tls13 "+label...), 0)
	out, err := hkdf.Expand(sha256.New, secret, string(info), length)
	require.NoError(t, err)
	return out
}

// encrypt13 builds a TLS 1.3 record using TLS_AES_128_GCM_SHA256.
func encrypt13(t *testing.T, secret []byte, seq byte, kind byte, content []byte) []byte {
	block, err := aes.NewCipher(expandLabel(t, secret, "key", 16))
	require.NoError(t, err)
	aead, err := cipher.NewGCM(block)
	require.NoError(t, err)
	nonce := expandLabel(t, secret, "iv", 12)
	nonce[11] ^= seq
	inner := append(bytes.Clone(content), kind)
	header := []byte{23, 3, 3, 0, byte(len(inner) + aead.Overhead())}
	return aead.Seal(header, nonce, inner, header)
}
