KVLANE_RUN ?= kvlane run
STRICT = $(KVLANE_RUN) --like connectx --sanitize --error-exitcode 3
CFLAGS = -O2 -g -Wall
LDLIBS = -libverbs

.PHONY: check bug race

check: ship_records
	$(STRICT) ./ship_records
	$(STRICT) --seed 2 --faults drop=0.01,wc_error=RETRY_EXC_ERR@post_send:1-200 ./ship_records
	$(STRICT) --faults port_down@post_send:50,port_up@create_qp:3 ./ship_records

# This program signals too few sends. Soft-RoCE lets that pass, and a card does not.
bug: ship_records.c
	$(CC) $(CFLAGS) -DSIGNAL_EVERY=64 $< $(LDLIBS) -o ship_records_with_bug
	$(STRICT) ./ship_records_with_bug

# This one fills a buffer anew before its completion. A card has nearly always sent it by then.
race: ship_records.c
	$(CC) $(CFLAGS) -DBUFFERS=1 $< $(LDLIBS) -o ship_records_with_race
	$(STRICT) ./ship_records_with_race
