"""Plain loops that accumulate by themselves: ``python accumulating_scripts.py LOOP MACHINE [NAME=VALUE...]``.

Like nanoGPT, they draw their batches from PyTorch's global generator.
"""

import ast
import contextlib
import copy
import gc
import os
import random
import signal
import sys
import weakref
from collections import Counter

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

WORDS = 12
STEPS = 24
MICRO_BATCHES = 4
COUNTS = Counter()
PRINTED = []


def draw(length=6):
    x = torch.randint(WORDS, (3, length))
    return x, (x + 1) % WORDS


class Model(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.embed = nn.Embedding(WORDS, 8)
        self.dropout = nn.Dropout(dropout)
        self.head = nn.Linear(8, WORDS)
        self.head.weight.register_hook(lambda _: COUNTS.update(["backward"]))

    def forward(self, x, hidden=0.0):
        count_forward()
        return self.head(self.dropout(self.embed(x) + hidden).tanh())


@torch.compiler.disable
def count_forward():
    COUNTS["forward"] += 1
    if MACHINE == "1" and COUNTS["forward"] == OPTIONS.get("fails_at"):
        os._exit(1)


def criterion(logits, y):
    return F.cross_entropy(logits.view(-1, logits.size(-1)), y.view(-1)) / MICRO_BATCHES


def train(model, counts=(MICRO_BATCHES,) * STEPS):
    """Yield for each micro-batch, and update after the last one of each step."""
    MODELS.append(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.5)
    for count in counts:
        yield from range(count)
        for p in model.parameters():
            p.grad.clamp_(-0.05, 0.05)
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)


def simple(model=None, **options):
    model = Model() if model is None else model
    for _ in train(model, **options):
        x, y = draw()
        criterion(model(x), y).backward()


# Loops whose forward passes can be skipped


def padded():
    model = Model()
    total = torch.zeros(())
    for number in train(model):
        x, y = draw(int(torch.randint(5, 300, ())))
        logits = model(x)[:, :-1].contiguous()
        assert logits.shape[:2] == y[:, :-1].shape
        losses = F.cross_entropy(logits.view(-1, logits.shape[-1]), y[:, :-1].flatten(), reduction="none")
        loss = losses.sum() / len(losses)
        loss /= MICRO_BATCHES
        total += loss.detach()
        loss.backward()
        accuracy = (logits.argmax(2) == y[:, :-1]).float().mean().item()
        if number == MICRO_BATCHES - 1:
            PRINTED.extend([float(total), loss.item(), accuracy])
            total.zero_()


def uneven_steps():
    simple(counts=[1, *[4] * 6, 1, 4, 3, 4, 7, *[4] * 8, *[6] * 6])


def scaled():
    MODELS.append(model := Model())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu")
    for number in range(1, STEPS * MICRO_BATCHES + 1):
        x, y = draw()
        scaler.scale(criterion(model(x), y) * (torch.inf if number == 30 else 1.0)).backward()
        if not number % MICRO_BATCHES:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()


def two_models():
    encoder, decoder = both = nn.ModuleList([Model(), nn.Linear(WORDS, WORDS)])
    for _ in train(both):
        x, y = draw()
        loss = nn.CrossEntropyLoss()(decoder(encoder(x).relu()).transpose(1, 2), y)
        (loss + 0.01 * decoder.weight.square().sum()).backward()


def compiled():
    simple(torch.compile(Model(), backend="aot_eager"))


def rare_look():
    model = Model()
    for number, _ in enumerate(train(model)):
        x, y = draw()
        logits = model(x)
        criterion(logits, y).backward()
        if number in (41, 70):
            PRINTED.extend(logits[0, 0].tolist())


def validation_with_gradients():
    model = Model()
    for number, _ in enumerate(train(model)):
        if number in (28, 48, 76):
            PRINTED.extend(criterion(model(y), x).item() for x, y in (draw(), draw()))
        x, y = draw()
        criterion(model(x), y).backward()


def saliency():
    simple(model := Model())
    for _ in range(2):
        hidden = torch.zeros(8, requires_grad=True)
        model(draw()[0], hidden).sum().backward()
        PRINTED.extend(hidden.grad.tolist())


def dropout():
    simple(Model(dropout=0.3))


class Noise(torch.utils.data.Dataset):
    def __len__(self):
        return 3 * STEPS * MICRO_BATCHES

    def __getitem__(self, _):
        return torch.randint(WORDS, (6,))


def augmenting_workers(counts=(MICRO_BATCHES,) * STEPS, batch=3):
    model = Model()
    for _, x in zip(
        train(model, counts), torch.utils.data.DataLoader(Noise(), batch, True, num_workers=1), strict=False
    ):
        PRINTED.append(hash(tuple(x[0].tolist())))
        criterion(model(x), x).backward()


def sliced_workers():
    augmenting_workers([1] * 12, batch=4)


def short_batches():
    model = Model()
    for number, _ in enumerate(train(model)):
        x, y = (part[: 3 if number % 11 else 1] for part in draw())
        logits = model(x)
        criterion(logits, y).backward()
        PRINTED.append((logits.argmax(2) >= 0).sum().item())


def eval_mode():
    simple(Model().eval())


def counts_labels():
    model = Model()
    for _ in train(model):
        x, y = draw()
        logits = model(x)
        count = (y > 3).type_as(logits).sum() + logits.new_ones(()) + torch.rand_like(logits).mean()
        criterion(logits, y).backward()
        PRINTED.append(count.item())


def samples_exports_and_deletes():
    simple(model := Model())
    x, _ = draw()
    torch.manual_seed(1)
    PRINTED.extend(torch.multinomial(model.eval()(x)[0].div(5).softmax(1), 1).flatten().tolist())
    torch.jit._trace.trace(model.head, torch.zeros(8))
    living = weakref.ref(model)
    MODELS[0] = model = model.head
    gc.collect()
    assert living() is None


def distilled():
    frozen, model = Model().eval(), Model()
    for number, _ in enumerate(train(model, (MICRO_BATCHES,) * 60)):
        x, _ = draw()
        with torch.no_grad():
            if number % 50 == 49:
                PRINTED.append(frozen(draw()[0]).argmax(2).sum().item())
            y = frozen(x).argmax(2)
        criterion(model(x), y).backward()


def language_model():
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=WORDS, initializer_range=0.5, **sizes))
    model.register_forward_hook(lambda *_: count_forward())
    model.lm_head.weight.register_hook(lambda _: COUNTS.update(["backward"]))
    for _ in train(model):
        x, _ = draw(int(torch.randint(5, 50, ())))
        (model(input_ids=x, labels=x).loss / 40).backward()


# Loops that need each forward pass


def decides_by_loss():
    model = Model()
    for _ in train(model):
        x, y = draw()
        loss = criterion(model(x), y)
        PRINTED.append(loss.item())
        (loss * min(1.0, PRINTED[-1])).backward()


def hidden_state():
    model = Model()
    hidden = torch.zeros(3, 6, 8)
    for _ in train(model):
        x, y = draw()
        logits = model(x, hidden)
        criterion(logits, y).backward()
        hidden = logits[..., :8].detach() / 10


def keeps_outputs():
    model = Model()
    kept = []
    for _ in train(model):
        x, y = draw()
        logits = model(x)
        criterion(logits, y).backward()
        kept.append(logits.detach()[0, 0])
    PRINTED.extend(torch.cat(kept).tolist())


def teacher():
    class Centered(Model):
        center = torch.zeros(WORDS)

        def forward(self, x):
            logits = super().forward(x) - self.center
            self.center = self.center.lerp(logits.detach().mean((0, 1)), 0.1)
            return logits

    simple(Centered())


def hooked_features():
    model = Model()
    features = []
    model.embed.register_forward_hook(lambda _, __, output: features.append(output))
    for _ in train(model):
        x, y = draw()
        (criterion(model(x), y) + 0.01 * features.pop().square().mean()).backward()


def checkpointed():
    model = Model(dropout=0.3)
    for _ in train(model):
        x, y = draw()
        criterion(checkpoint(model, x, use_reentrant=False), y).backward()


def custom_function():
    class Halve(torch.autograd.Function):
        forward = staticmethod(lambda _, x: x.clone())
        backward = staticmethod(lambda _, gradient: gradient / 2)

    model = Model()
    for _ in train(model):
        x, y = draw()
        criterion(Halve.apply(model(x)), y).backward()


def compiled_loss():
    model = Model()
    function = torch.compile(criterion, backend="aot_eager", fullgraph=True)
    for _ in train(model):
        x, y = draw()
        function(model(x), y).backward()


def compiled_step():
    model = Model()
    function = torch.compile(lambda x, y: criterion(model(x), y).backward(), backend="aot_eager")
    for _ in train(model):
        function(*draw())


def counts_tokens():
    class Counting(Model):
        def forward(self, x, y):
            return criterion(super().forward(x), y), (y > 3).float().sum()

    model = Counting()
    for _ in train(model):
        loss, tokens = model(*draw())
        loss.backward()
        PRINTED.append(tokens.item())


def gan():
    MODELS.extend([generator := Model(), critic := nn.Linear(WORDS, 1)])
    optimizers = [torch.optim.SGD(model.parameters(), 0.05) for model in MODELS]
    for _ in range(STEPS):
        for _ in range(2):
            x, y = draw()
            fake = generator(x)
            critic.requires_grad_(True)
            F.softplus(critic(fake.detach()) - critic(F.one_hot(y, WORDS).float())).mean().backward()
            critic.requires_grad_(False)
            F.softplus(-critic(fake)).mean().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


# Loops that differ from the script alone


def late_global_switch():
    model = Model()
    model.embed.register_forward_hook(lambda _, __, x: x * OPTIONS["factor"])
    for turn, number in enumerate(train(model)):
        OPTIONS["factor"] = 1 + number * (turn > 20)
        x, y = draw()
        criterion(model(x), y).backward()


def much_noise():
    model = Model()
    model.embed.register_forward_hook(lambda _, __, x: x + torch.rand(100_000)[:8] * random.random())
    random.seed(0)
    simple(model)


def looks_after_update():
    model = Model()
    logits = None
    for number, _ in enumerate(train(model)):
        if number in (20, 24, 60, 72):
            PRINTED.append(logits[0, 0].tolist()[0])
        x, y = draw()
        logits = model(x)
        criterion(logits, y).backward()


def catches_error_in_backward():
    def fail(_):
        raise torch.OutOfMemoryError

    model = Model()
    for turn, _ in enumerate(train(model)):
        x, y = draw()
        hook = model.embed.weight.register_post_accumulate_grad_hook(fail if turn == 43 else lambda _: None)
        with contextlib.suppress(torch.OutOfMemoryError):
            criterion(model(x), y).backward()
        hook.remove()


def doubled(x):
    return x * 2


READS = [
    lambda x: np.array(x.detach().cpu()),
    lambda x: np.array([x.detach(), x.detach()]),
    lambda x: np.from_dlpack(x.detach()),
    torch.tensor,
    lambda x: torch.tensor(x.argmax(2)),
    lambda x: torch.tensor([x[0, 0, :1].detach()]),
    lambda x: torch.as_tensor(x.detach(), dtype=torch.float64),
    lambda x: torch.asarray(x.detach(), copy=True),
    lambda x: torch.zeros(1).new_tensor(x),
    lambda x: torch.FloatTensor(x.detach()),
    lambda x: torch.jit._script.script(doubled)(x.detach()),
    torch.autograd.Variable,
    lambda x: torch.autograd.Variable(x.data),
    lambda x: x.detach().as_subclass(torch.Tensor),
    lambda x: torch.vmap(doubled)(x.detach()),
    lambda x: copy.deepcopy(x.detach()),
]


def reads_in_many_ways():
    """Each read is rare, and follows calls that all micro-batches make."""
    model = Model()
    for number, _ in enumerate(train(model, (MICRO_BATCHES,) * (8 + 3 * len(READS)))):
        x, y = draw()
        logits = model(x)
        criterion(logits, y).backward()
        turn, place = divmod(number - 8 * MICRO_BATCHES, 3 * MICRO_BATCHES)
        if turn < 0:
            logits.detach().cpu(), logits.detach(), logits.data, logits.argmax(2), logits[0, 0, :1].detach()
        elif not place:
            PRINTED.append(float(READS[turn](logits).max()))


def plateau_of_training_metric():
    """It computes the metric after its backward passes, so each machine has an estimate."""
    MODELS.append(model := Model())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.9)
    for _ in range(STEPS):
        for x, y in draw(), draw():
            criterion(outputs := model(x), y).backward()
        metric = outputs.detach().abs().mean().item()
        optimizer.step()
        optimizer.zero_grad()
        plateau.step(metric)
        PRINTED.append(optimizer.param_groups[0]["lr"])


def clips_untrained():
    model = Model()
    for number in train(model.head):
        x, y = draw()
        criterion(model(x), y).backward()
        if number == MICRO_BATCHES - 1:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)


def follows_earlier_loss():
    model = Model()
    earlier = 1.0
    for _ in train(model):
        x, y = draw()
        loss = criterion(model(x), y)
        (loss / (1 + earlier)).backward()
        earlier = loss.item()


if __name__ == "__main__":
    MACHINE = sys.argv[2]
    OPTIONS = {name: ast.literal_eval(value) for name, value in (word.split("=") for word in sys.argv[3:])}
    MODELS = nn.ModuleList()
    if "FORKED" in os.environ and MACHINE != "alone":  # (a fork runs no sitecustomize)
        from stretto.hooks.install import install

        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        install()
    torch.manual_seed(0)
    globals()[sys.argv[1]]()
    torch.save({"weights": MODELS.state_dict(), "printed": PRINTED, **COUNTS}, f"{MACHINE}.pt")
