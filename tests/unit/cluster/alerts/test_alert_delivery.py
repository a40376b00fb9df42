"""Mocks of the chat services accept our alerts, and each refusal is reported."""

import json
import socket

import pytest

from tests.rigs.chat_services import CHATS, PATHS, SECRET, THROTTLED, TOKEN, MockService
from tests.rigs.commands import run_command
from tests.rigs.monitors import MonitoredJob
from unbroken.core.options.settings import gather
from unbroken.health.alerts import outbox
from unbroken.health.alerts.delivery import Destination, deliver
from unbroken.health.alerts.outbox import Outbox
from unbroken.health.alerts.services import SERVICES, resolve
from unbroken.launch_options import LAUNCH
from unbroken.worker.record.credentials import has_credentials

MENTIONS = '<!channel> <@U123> <@&42> @everyone @all <at user_id="all">x</at> ``` @here <#C1>'


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(outbox, "MIN_GAP_S", 0.0)
    monkeypatch.setattr(outbox, "CHAT_GAP_S", 0.0)
    monkeypatch.setattr(outbox, "RETRY_PAUSES_S", (0.0,) * 4)
    monkeypatch.setattr(outbox, "LAST_RETRY_PAUSES_S", (0.0,) * 2)


def alert(text="n1 is failing", run="/runs/gpt"):
    return {"text": text, "severity": "failing", "nodes": ["n1"], "run": run}


@pytest.mark.parametrize("name", CHATS)
@pytest.mark.parametrize("secret", [None, SECRET])
def test_each_service_accepts_an_alert(name, secret):
    with MockService(name, secret=secret, keyword="unbroken") as mock:
        assert deliver(Destination(mock.url, secret), [alert("a < b & c in <module>")]) is None
    (message,) = mock.messages
    assert "[unbroken] /runs/gpt\na < b & c in <module>" in message


def test_the_signatures_are_those_that_openssl_computes():
    feishu = SERVICES["feishu"].post("http://127.0.0.1/", "x", "demo", 100.9)
    assert (feishu.body["timestamp"], feishu.body["sign"]) == (
        "100",
        "jquNHnVOwmDRfw+vqTIrY5dooJAgi5EcRtLsQE4wfXg=",
    )
    dingtalk = SERVICES["dingtalk"].post("http://127.0.0.1/?access_token=t", "x", "demo", 100)
    assert dingtalk.url.endswith(
        "?access_token=t&timestamp=100000&sign=E630T7hSCE9OkfMyFShhl6y7ipBq9XKXb1ji7Gkm%2F5Y%3D"
    )


@pytest.mark.parametrize("name", CHATS)
@pytest.mark.parametrize("filler", ["x", "错", "😀", "&", '"', "\x1b", "\udcff", "<@"])
def test_a_long_alert_keeps_its_start_and_its_remedy(name, filler):
    with MockService(name) as mock:
        assert deliver(Destination(mock.url), [alert(f"Rank 1 {filler * 50_000} Fix it.")]) is None
    (message,) = mock.messages
    assert "/runs/gpt\nRank 1" in message and " [...] " in message and "Fix it." in message


@pytest.mark.parametrize("name", CHATS)
def test_a_users_text_mentions_nobody(name):
    with MockService(name) as mock:
        assert deliver(Destination(mock.url), [alert(MENTIONS, run=MENTIONS)]) is None
    (message,) = mock.messages
    assert mock.mentions == [] and "U123" in message
    assert name != "discord" or message.count("```") == 2


@pytest.mark.parametrize("name", PATHS)
def test_a_wrong_token_is_reported_and_not_retried(name, capsys):
    with MockService(name) as mock:
        box = Outbox(Destination(mock.url.replace("T0KEN", "WRONG")))
        box.put(alert())
        box.close(60)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("unbroken: WARNING: health_notify failed: ") and "WRONG" not in line
    assert len(mock.requests) == 1 and not mock.messages


@pytest.mark.parametrize(("name", "code"), [("feishu", "19021"), ("dingtalk", "310000")])
@pytest.mark.parametrize("secret", [None, "another"])
def test_a_refusal_with_http_200_is_a_failure(name, code, secret):
    with MockService(name, secret=SECRET) as mock:
        failure = deliver(Destination(mock.url, secret), [alert()])
    assert "HTTP status 200" in failure.reason and code in failure.reason and not failure.may_pass


@pytest.mark.parametrize("name", CHATS)
@pytest.mark.parametrize("body", ["<html>Sign in</html>", "", "[]", "{}", "[" * 60_000], ids=len)
def test_the_page_of_a_proxy_confirms_nothing(name, body):
    with MockService(name) as mock:
        mock.answers.append((200, body))
        assert len(deliver(Destination(mock.url), [alert()]).reason) < 300


@pytest.mark.parametrize("name", PATHS)
def test_an_answer_that_quotes_the_request_shows_no_secret(name):
    with MockService(name) as mock:
        mock.answers.append((403, f"Denied: {mock.url} with {SECRET}"))
        destination = Destination(mock.url, SECRET)
        shown = f"{deliver(destination, [alert()]).reason} {destination}"
    assert "403" in shown and TOKEN not in shown and SECRET not in shown


def test_a_url_that_cannot_be_sent_shows_no_secret():
    with MockService("slack") as mock:
        assert TOKEN not in deliver(Destination(f"{mock.url} x"), [alert()]).reason


@pytest.mark.parametrize("name", PATHS)
def test_an_alert_outlasts_throttling_and_an_outage(name, capsys):
    with MockService(name, secret=SECRET) as mock:
        mock.answers += [THROTTLED[name], (503, ""), THROTTLED[name]]
        box = Outbox(Destination(mock.url, SECRET))
        box.put(alert())
        mock.wait_for_message()
        box.close(60)
    assert (len(mock.requests), len(mock.messages)) == (4, 1)
    (line,) = capsys.readouterr().err.splitlines()
    assert "tries again" in line


@pytest.mark.parametrize(
    ("name", "status", "body", "may_pass"),
    [
        ("feishu", 400, {"code": 9499, "msg": "too many request"}, True),
        ("feishu", 400, {"code": 9499, "msg": "Bad Request"}, False),
        ("dingtalk", 200, {"errcode": 130101, "errmsg": "send too fast"}, True),
        ("dingtalk", 200, {"errcode": 660026, "errmsg": "sending too many messages"}, True),
    ],
)
def test_throttling_is_told_from_a_refusal(name, status, body, may_pass):
    with MockService(name) as mock:
        mock.answers.append((status, body))
        assert deliver(Destination(mock.url), [alert()]).may_pass == may_pass


@pytest.mark.parametrize(
    ("body", "header"),
    [({"retry_after": 2.0}, "2000"), ({"retry_after": "soon"}, "2"), ("error code: 1015", "2")],
)
def test_a_relay_of_discord_may_give_its_header_in_milliseconds(body, header):
    with MockService("discord") as mock:
        mock.answers.append((429, body, {"Retry-After": header}))
        assert deliver(Destination(mock.url), [alert()]).retry_after_s == 2


@pytest.mark.parametrize(
    ("given", "used"),
    [
        ("discord.com/api", "discord.com/api/v10"),
        ("canary.discordapp.com/api/v6", "canary.discordapp.com/api/v10"),
        ("relay.example.com/api", "relay.example.com/api"),
    ],
)
def test_discord_is_asked_in_a_version_that_counts_in_seconds(given, used):
    """Nothing is sent."""
    post = SERVICES["discord"].post(f"https://{given}/webhooks/1/x", "x", None, 0)
    assert post.url == f"https://{used}/webhooks/1/x?wait=true"


def test_a_retry_waits_as_long_as_the_service_asks():
    with MockService("slack") as mock:
        mock.answers.append((429, "rate_limited", {"Retry-After": "0.2"}))
        box = Outbox(Destination(mock.url))
        box.put(alert())
        box.close(60)
    assert mock.messages and mock.requests[1] - mock.requests[0] >= 0.2


def test_an_exit_does_not_wait_for_a_late_retry(capsys):
    with MockService("slack") as mock:
        mock.answers.append((429, "rate_limited", {"Retry-After": "9000"}))
        box = Outbox(Destination(mock.url))
        box.put(alert())
        box.close(8000)
    assert "not delivered before the exit" in capsys.readouterr().err


def test_a_receiver_that_is_down_is_given_up(capsys):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        box = Outbox(Destination(f"wecom+http://127.0.0.1:{closed.getsockname()[1]}/{TOKEN}"))
        box.put(alert())
        box.close(60)
    errors = capsys.readouterr().err
    assert "tries again" in errors and TOKEN not in errors
    assert "health_notify failed: <urlopen error" in errors.splitlines()[-1]


def test_a_receiver_that_never_answers_holds_up_nobody(capsys):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        box = Outbox(Destination(f"slack+http://127.0.0.1:{silent.getsockname()[1]}/"))
        for _ in range(3 * outbox.MAX_WAITING):
            box.put(alert())
        box.close(0.05)
        errors = capsys.readouterr().err
    assert "loses its oldest alert" in errors and "not delivered before the exit" in errors


@pytest.mark.parametrize("name", CHATS)
def test_a_burst_shares_a_few_messages_and_keeps_its_order(name, monkeypatch):
    monkeypatch.setattr(outbox, "CHAT_GAP_S", 600.0)
    with MockService(name) as mock:
        box = Outbox(Destination(mock.url))
        box.put(alert("n0 is failing"))
        mock.wait_for_message()
        for node in range(1, 80):
            box.put(alert(f"n{node} is failing"))
        assert not mock.accepted.acquire(timeout=0.05)
        box.close(60)
    lines = [line for line in "\n".join(mock.messages).splitlines() if "failing" in line]
    assert lines == [f"n{node} is failing" for node in range(80)] and len(mock.messages) == 3


def test_the_monitor_tells_a_chat_of_failing_hardware_once(tmp_path):
    with MockService("dingtalk", secret=SECRET) as mock:
        job = MonitoredJob(tmp_path, notify=mock.url, notify_secret=SECRET)
        job.sample()
        job.set_memory_errors(1, 1)
        assert job.sample() == job.sample() == {"n1": "failing"}
        job.close()
        outbox.flush(60)
    (message,) = mock.messages
    assert "n1 is failing" in message


def test_another_url_gets_each_alert_unchanged_and_at_most_once():
    alerts = [alert(f"{number} {MENTIONS} {'x' * 5000}") for number in range(4)]
    with MockService("json") as mock:
        mock.answers.append((500, ""))  # it may have acted on the first
        box = Outbox(Destination(mock.url, SECRET))
        for one in alerts:
            box.put(one)
        box.close(60)
    assert mock.messages == alerts[1:]


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("https://hooks.slack.com/services/T/B/x", "Slack"),
        ("https://discord.com/api/webhooks/1/x", "Discord"),
        ("https://canary.discordapp.com/api/v10/webhooks/1/x/slack", "Discord"),
        ("https://open.feishu.cn/open-apis/bot/v2/hook/x", "Feishu"),
        ("HTTPS://Open.Larksuite.com/open-apis/bot/v2/hook/x", "Feishu"),
        ("https://oapi.dingtalk.com/robot/send?access_token=x", "DingTalk"),
        ("https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=x", "WeCom"),
        ("https://hooks.slack.com/triggers/T/1/x", None),
        ("https://example.com/api/webhooks/1/x", None),
        ("https://hooks.slack.com.example.com/services/x?a=b+c", None),
        ("curl https://hooks.slack.com/services/T/B/x", None),
    ],
)
def test_a_service_is_recognised_by_its_host_and_path(url, name):
    """Nothing is sent."""
    service, target = resolve(url)
    assert (service and service.name, target) == (name, url)


def test_discord_keeps_a_thread_and_drops_the_suffix_for_slacks_format():
    post = SERVICES["discord"].post("http://127.0.0.1/1/x/slack?thread_id=7", "x", None, 0)
    assert post.url == "http://127.0.0.1/1/x?thread_id=7&wait=true"


@pytest.mark.parametrize("path", [PATHS[name] for name in CHATS if name != "slack"])
def test_a_script_with_a_webhook_stays_out_of_the_run_folder(path):
    assert has_credentials(f"post('https://host{path.replace(TOKEN, 'abc')}')".encode())


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("notify", f"teams+https://host/{TOKEN}"),
        ("notify", f"slack+ftp://host/{TOKEN}"),
        ("notify", f"slack+https:///{TOKEN}"),
        ("notify_secret", [TOKEN]),
        ("notify_events", "some"),
    ],
)
def test_a_bad_setting_is_refused_without_its_secret(name, value):
    with pytest.raises(ValueError, match=f"health_{name}=") as error:
        gather(LAUNCH, {f"health_{name}": value}, None)
    assert TOKEN not in str(error.value)


@pytest.mark.parametrize("name", PATHS)
def test_doctor_sends_a_test(name, monkeypatch):
    with MockService(name, secret=SECRET) as mock:
        for variable, value in mock.env.items():
            monkeypatch.setenv(variable, value)
        done = run_command("doctor", "--notify")
    assert done.returncode == 0 and "has accepted a test" in done.stdout
    assert ("recoveries" in done.stdout) == (name != "json")
    assert "This is a test" in str(mock.messages)
    listing = run_command("doctor", "--config", "--json").stdout
    assert "<hidden>" in listing and TOKEN not in listing and SECRET not in listing


def test_doctor_reports_a_refusal_with_its_remedy(monkeypatch):
    with MockService("feishu", secret=SECRET) as mock:
        monkeypatch.setenv("UNBROKEN_HEALTH_NOTIFY", mock.url)
        done = run_command("doctor", "--notify", "--json")
    (finding,) = json.loads(done.stdout)["findings"]
    assert done.returncode == 1 and "sign match fail" in finding["seen"]
    assert "UNBROKEN_HEALTH_NOTIFY_SECRET" in finding["remedy"]


def test_doctor_says_why_it_has_nothing_to_test(monkeypatch):
    monkeypatch.setenv("UNBROKEN_HEALTH", "true")
    done = run_command("doctor", "--notify")
    assert done.returncode == 2 and "set UNBROKEN_HEALTH_NOTIFY" in done.stderr
    monkeypatch.setenv("UNBROKEN_HEALTH", "false")
    assert "health is off" in run_command("doctor", "--notify").stderr
