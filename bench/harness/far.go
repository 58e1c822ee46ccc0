// far makes an S3 server on loopback answer like a bucket in a cloud region.
//
//	far SERVER_PORT
//
// It prints its address. Each request waits 30 ms, every hundredth 300 ms,
// and a body moves at 80 MB/s.
// GET /_far returns the counts since its start, and /_far?delay=100ms&tail=1s replaces the waits.
// The program ends after three hours.
package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"sync"
	"strings"
	"sync/atomic"
	"time"
)

const bytesPerSecond = 80e6

var requests, gets, blocks, puts, down, up, delay, tail atomic.Int64

type paced struct {
	io.ReadCloser
	start time.Time
	moved int64
	total *atomic.Int64
}

func (p *paced) Read(buffer []byte) (int, error) {
	n, err := p.ReadCloser.Read(buffer)
	p.moved += int64(n)
	p.total.Add(int64(n))
	if ahead := time.Duration(float64(p.moved)/bytesPerSecond*1e9) - time.Since(p.start); ahead > 2*time.Millisecond {
		time.Sleep(ahead)
	}
	return n, err
}

type buffers struct{ pool sync.Pool }

func (b *buffers) Get() []byte  { return b.pool.Get().([]byte) }
func (b *buffers) Put(x []byte) { b.pool.Put(x) }

func main() {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: "127.0.0.1:" + os.Args[1]})
	proxy.Transport = &http.Transport{MaxIdleConnsPerHost: 512, DisableCompression: true, WriteBufferSize: 256 << 10}
	proxy.BufferPool = &buffers{sync.Pool{New: func() any { return make([]byte, 512<<10) }}}
	proxy.ModifyResponse = func(r *http.Response) error {
		r.Body = &paced{r.Body, time.Now(), 0, &down}
		return nil
	}
	// A client that gives up a request is no error.
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	delay.Store(int64(30 * time.Millisecond))
	tail.Store(10 * delay.Load())
	time.AfterFunc(3*time.Hour, func() { os.Exit(0) })
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(listener.Addr())
	log.Fatal(http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/_far" {
			for name, value := range map[string]*atomic.Int64{"delay": &delay, "tail": &tail} {
				if wait, err := time.ParseDuration(r.FormValue(name)); err == nil {
					value.Store(int64(wait))
				}
			}
			fmt.Fprintf(w, `{"gets":%d,"blocks":%d,"puts":%d,"down":%d,"up":%d}`, gets.Load(), blocks.Load(), puts.Load(), down.Load(), up.Load())
			return
		}
		switch r.Method {
		case "GET":
			gets.Add(1)
			if strings.Contains(r.URL.Path, "/blocks/") {
				blocks.Add(1)
			}
		case "PUT":
			puts.Add(1)
		}
		if requests.Add(1)%100 == 0 {
			time.Sleep(time.Duration(tail.Load() - delay.Load()))
		}
		time.Sleep(time.Duration(delay.Load()))
		r.Body = &paced{r.Body, time.Now(), 0, &up}
		proxy.ServeHTTP(w, r)
	})))
}
