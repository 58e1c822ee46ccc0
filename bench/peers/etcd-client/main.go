// etcd-client measures calls through etcd's own client.
//
//	etcd-client -endpoint HOST:PORT [-get] [-outstanding 1] [-for 1s]
//
// It puts new keys of 256 bytes, or gets one key linearizably, and prints its figures as JSON.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	endpoint := flag.String("endpoint", "", "the leader")
	get := flag.Bool("get", false, "read instead of writing")
	outstanding := flag.Int("outstanding", 1, "calls at a time")
	duration := flag.Duration("for", time.Second, "how long to measure")
	flag.Parse()

	ctx, cancel := context.WithTimeout(context.Background(), *duration+time.Minute)
	defer cancel()
	client := must(etcd.New(etcd.Config{Endpoints: []string{*endpoint}}))
	// This read also connects. Each put raises the revision, so the keys above it are new.
	var keys atomic.Int64
	keys.Store(must(client.Get(ctx, "ready")).Header.Revision)

	var callers sync.WaitGroup
	value, took, start := string(make([]byte, 256)), make([][]time.Duration, *outstanding), time.Now()
	for caller := range took {
		callers.Go(func() {
			for before := time.Now(); before.Sub(start) < *duration; before = time.Now() {
				if *get {
					must(client.Get(ctx, "ready"))
				} else {
					must(client.Put(ctx, fmt.Sprintf("g%08d", keys.Add(1)), value))
				}
				took[caller] = append(took[caller], time.Since(before))
			}
		})
	}
	callers.Wait()
	seconds, all := time.Since(start).Seconds(), slices.Concat(took...)
	slices.Sort(all)
	fmt.Printf(`{"calls":%d,"rate":%f,"p50_ms":%f}`, len(all), float64(len(all))/seconds, all[len(all)/2].Seconds()*1e3)
}
