"""The state-of-the-world and incremental variants of xDS. Each script lists requests, changes and expected replies.

have c:web=1 e:web=1    sets the snapshot, as KIND:NAME=VERSION; (l:web=1) is sent only if requested by name
have nothing            there is no snapshot yet
at 3.5                  sets the time in seconds
> c web *               a request, with its kind and names; #1 acknowledges (ACK) reply 1;
                        #1 !text rejects (NACK) reply 1 with that error text;
                        -name unsubscribes; ~name=1 is the version known from an earlier stream
< 1 c web=1 -api        a reply: nonce, kind, resources, removed names
refused c web: text     how a rejected reply is reported

The kinds are c (cluster), e (endpoints), l (listener) and r (route). "web@x" is an ordinary resource name: that of
an Envoy listener for the service web at the address x.
"""

import pytest

from kvstore.services.routing.xds.kinds import Kind, Resource
from kvstore.services.routing.xds.stream import Stream
from kvstore.services.routing.xds.subscriptions import DeltaSubscription, SotwSubscription

KINDS = {"c": Kind.CLUSTER, "e": Kind.ENDPOINTS, "l": Kind.LISTENER, "r": Kind.ROUTE}
LETTERS = {kind: letter for letter, kind in KINDS.items()}


def lines_of(script):
    return [line.strip() for line in script.strip().splitlines()]


def play(stream, script):
    """Carries out a script and returns it with the actual replies, so that it can be compared with the original."""
    transcript = []
    now = 0.0
    snapshot = None
    for line in lines_of(script):
        word, _, rest = line.partition(" ")
        if word == "have":
            snapshot = None if rest == "nothing" else parse_snapshot(rest)
        elif word == "at":
            now = float(rest)
        elif word != ">":
            continue
        transcript.append(line)
        if word == ">":
            nack = stream.receive(parse_request(stream.subscription_class, rest), now)
            if nack is not None:
                transcript.append(f"refused {LETTERS[nack.kind]} {','.join(nack.names) or '?'}: {nack.error}")
        transcript += map(reply_text, stream.next_replies(snapshot, now))
    return transcript


def parse_snapshot(text):
    snapshot = {kind: {} for kind in Kind}
    for word in text.split():
        letter, _, rest = word.strip("()").partition(":")
        name, _, version = rest.partition("=")
        snapshot[KINDS[letter]][name] = Resource(name, version, f"{name}={version}".encode(), word[0] == "(")
    return snapshot


def parse_request(variant, text):
    text, nack_marker, error = text.partition("!")
    letter, *words = text.split()
    words_by_prefix = {prefix: [word[1:] for word in words if word[0] == prefix] for prefix in "#-~"}
    names = [word for word in words if word[0] not in words_by_prefix]
    message = variant.REQUEST(type_url=KINDS[letter], response_nonce="".join(words_by_prefix["#"]))
    if nack_marker:
        message.error_detail.message = error
    if variant is SotwSubscription:
        message.resource_names.extend(names)
    else:
        message.resource_names_subscribe.extend(names)
        message.resource_names_unsubscribe.extend(words_by_prefix["-"])
        message.initial_resource_versions.update(word.split("=") for word in words_by_prefix["~"])
    return message


def reply_text(reply):
    bodies = [getattr(resource, "resource", resource).value.decode() for resource in reply.resources]
    words = [*bodies, *(f"-{name}" for name in getattr(reply, "removed_resources", ()))]
    return " ".join(["<", reply.nonce, LETTERS[reply.type_url], *words])


BOTH_VARIANTS = {
    "early requests are answered with the first snapshot, clusters before endpoints": """
        have nothing
        > l
        > e web
        > c
        have c:web=1 e:web=1 l:web@x=1 (l:web=1) r:web=1
        < 1 c web=1
        < 2 e web=1
        < 3 l web@x=1
        > c #1
        > r web
        < 4 r web=1
        """,
    "a changed cluster causes its endpoints to be sent again": """
        have c:web=1 e:web=1 e:api=1
        > c
        < 1 c web=1
        > e web api
        < 2 e api=1 web=1
        have c:web=2 e:web=1 e:api=1
        < 3 c web=2
        < 4 e web=1
        """,
    "after a rejection, the next version waits for a backoff but other kinds do not": """
        have l:web@x=1 e:web=1
        > l
        < 1 l web@x=1
        > e web
        < 2 e web=1
        > l #1 !cannot bind
        refused l web@x: cannot bind
        at 0.5
        have l:web@x=2 e:web=2
        < 3 e web=2
        at 0.9
        at 1.0
        < 4 l web@x=2
        > l #4 !cannot bind either
        refused l web@x: cannot bind either
        have l:web@x=3 e:web=2
        at 2.9
        at 3.0
        < 5 l web@x=3
        > l #5
        have l:web@x=4 e:web=2
        < 6 l web@x=4
        > l #6 !and now
        refused l web@x: and now
        have l:web@x=5 e:web=2
        at 4.0
        < 7 l web@x=5
        > l #7 !
        refused l web@x: no reason given
        """,
}

STATE_OF_THE_WORLD = {
    "a gRPC client subscribes by name, with the nonce of an earlier stream": """
        have c:web=1 c:api=1 e:web=1 l:web@x=1 (l:web=1) r:web=1
        > l web #77
        < 1 l web=1
        > r web
        < 2 r web=1
        > c web
        < 3 c web=1
        > e web
        < 4 e web=1
        """,
    "missing clusters and listeners get an empty reply, missing endpoints and routes get none": """
        have c:web=1
        > c nosuch
        < 1 c
        > l
        < 2 l
        > e nosuch
        > r nosuch
        """,
    "a removed cluster is omitted from the reply, and its endpoints get no reply": """
        have c:web=1 c:api=1 e:api=1
        > c
        < 1 c api=1 web=1
        > e api
        < 2 e api=1
        have c:web=1
        < 3 c web=1
        """,
    "adding a name sends all clusters but only the new endpoints; removing all names ends updates": """
        have c:web=1 c:api=1 e:web=1 e:api=1
        > c web
        < 1 c web=1
        > e web
        < 2 e web=1
        > c web api #1
        < 3 c api=1 web=1
        > e web api #2
        < 4 e api=1
        > c #3
        have c:web=2 c:api=1 e:web=1 e:api=1
        """,
    "a wildcard does not include resources that are sent only by name": """
        have l:web@x=1 (l:web=1) (l:api=1)
        > l * web
        < 1 l web=1 web@x=1
        > l * #1
        < 2 l web@x=1
        """,
    "a name is unsubscribed and subscribed again while a reply is in flight": """
        have e:web=1 e:api=1
        > e web api
        < 1 e api=1 web=1
        have e:web=1 e:api=2
        < 2 e api=2
        > e api #1
        > e web api #1
        < 3 e web=1
        > e web api #2
        > e web api #3
        """,
    "a rejection of an earlier reply also starts the backoff": """
        have e:web=1 e:api=1
        > e web
        < 1 e web=1
        have e:web=2 e:api=1
        < 2 e web=2
        > e web #1 !no good
        refused e ?: no good
        have e:web=3 e:api=1
        at 1.0
        < 3 e web=3
        """,
}

INCREMENTAL = {
    "a wildcard gets an empty first reply, and then only changes": """
        have e:web=1
        > c
        < 1 c
        have c:web=1 c:api=1
        < 2 c api=1 web=1
        have c:web=2 c:api=1
        < 3 c web=2
        have c:web=2
        < 4 c -api
        """,
    "after a server restart, unchanged resources are not sent": """
        have c:web=1 c:api=2 e:web=1
        > c ~web=1 ~api=1 ~old=1
        < 1 c api=2 -old
        > e web ~web=1
        have c:web=1 c:api=2 e:web=2
        < 2 e web=2
        """,
    "a missing resource is reported as removed, and is sent when it appears": """
        have c:web=1
        > c web nosuch
        < 1 c web=1 -nosuch
        > c #1
        have c:web=1 c:nosuch=1
        < 2 c nosuch=1
        have c:web=1
        < 3 c -nosuch
        """,
    "unsubscribing stops updates, and subscribing again sends the resource": """
        have e:web=1 e:api=1
        > e web api
        < 1 e api=1 web=1
        > e -api #1
        have e:web=1 e:api=2
        > e api
        < 2 e api=2
        """,
    "unsubscribing a name while a wildcard is subscribed reports whether the wildcard covers it": """
        have l:web@x=1 (l:web=1)
        > l * web web@x
        < 1 l web=1 web@x=1
        > l -web -web@x
        < 2 l web@x=1 -web
        """,
    "a wildcard is added later and then removed": """
        have c:web=1 c:api=1
        > c web
        < 1 c web=1
        > c *
        < 2 c api=1
        > c web -*
        < 3 c web=1
        have c:web=1 c:api=2
        """,
    "after a rejection, a new subscription is answered without waiting for the backoff": """
        have e:web=1 e:api=1
        > e web
        < 1 e web=1
        > e #1 !no good
        refused e web: no good
        have e:web=2 e:api=1
        > e api
        < 2 e api=1
        at 1.0
        < 3 e web=2
        """,
}


CASES = {
    f"{variant.__name__}, {name}": (variant, script)
    for variant, scripts in ((SotwSubscription, STATE_OF_THE_WORLD), (DeltaSubscription, INCREMENTAL))
    for name, script in (BOTH_VARIANTS | scripts).items()
}


@pytest.mark.parametrize(("variant", "script"), CASES.values(), ids=CASES.keys())
def test_script(variant, script):
    assert play(Stream(variant), script) == lines_of(script)


@pytest.mark.parametrize("variant", [SotwSubscription, DeltaSubscription])
def test_the_deadline_is_the_end_of_a_backoff_that_delays_a_reply(variant):
    stream = Stream(variant)
    names = "web " if variant is SotwSubscription else ""
    play(stream, f"have e:web=1\n> e web\n> e {names}#1 !no")
    assert stream.deadline is None
    assert stream.next_replies(parse_snapshot("e:web=2"), 0.5) == []
    assert stream.deadline == 1.0
    assert len(stream.next_replies(parse_snapshot("e:web=2"), 1.0)) == 1
    assert stream.deadline is None
