"""Watches a training from the outside, and knows nothing of Stretto.

It appends each batch that reaches the model or its loss to the file ``trained`` or ``evaluated`` in the working folder.
The variable ``TALLY`` names one of ``PLACES``. If the file ``hold`` exists, the training pauses when it has seen the
number of samples in that file. It continues slowly when the file is removed, and from the step ``SLOW_FROM`` on.

With ``AWAITS_BACKWARD``, a training batch goes to the file ``computed``, and to ``trained`` only if a backward pass
follows. A forward pass inside ``backward()`` goes to ``repeated``. The file ``weights.npz`` gets the trained weights of
the first rank, before their first step and at the exit.
"""

import atexit
import functools
import gc
import importlib.util
import json
import os
import sys
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

FIRST_SAMPLE = 16
delay, optimizers, steps = [0.0], [], Counter()
initial_weights = {}
backward_passes = []


def tokens(layer, inputs):
    return inputs[inputs >= FIRST_SAMPLE] - FIRST_SAMPLE


def shades(channels, mean, deviation):
    return lambda _, images: (images[:, 0, 0, 0] * deviation + mean) * 255 if images.shape[1] == channels else []


PLACES = {  # a module, a method, and how its arguments tell the numbers of the samples
    "tokens": ("torch.nn.modules.sparse", "Embedding.forward", tokens),
    "litgpt": ("torch.nn.modules.sparse", "Embedding.forward", tokens),
    "rows": ("torch.nn.modules.sparse", "Embedding.forward", lambda _, x: x[:, 0] if x.dim() == 2 else []),
    "prompts": (
        "torch.nn.modules.sparse",
        "Embedding.forward",
        lambda _, x: tokens(_, x[:, 0]) if x.shape[1] > 2 else [],
    ),
    "labels": ("torch.nn.modules.loss", "CrossEntropyLoss.forward", lambda _, scores, labels: labels),
    "targets": ("torch.nn.modules.loss", "MSELoss.forward", lambda _, values, targets: targets.flatten()),
    "gray": ("torch.nn.modules.conv", "Conv2d.forward", shades(1, 0.1307, 0.3081)),
    "color": ("torch.nn.modules.conv", "Conv2d.forward", shades(3, 0, 1)),
    "keras": ("keras.src.layers.core.embedding", "Embedding.call", tokens),
    "diffusers": (
        "diffusers.schedulers.scheduling_ddpm",
        "DDPMScheduler.add_noise",
        lambda _, images, *rest: (images[:, 0, 0, 0].unique_consecutive() + 1) * 127.5,  # (outside the model)
    ),
    "latents": (
        "diffusers.models.autoencoders.vae",
        "Encoder.forward",
        lambda _, images: (images[:, 0, 0, 0] + 1) * 127.5,
    ),
    "pairs": ("trl.trainer.dpo_trainer", "DPOTrainer.compute_loss", lambda _, model, x: tokens(_, x["input_ids"])),
    "cyclegan": ("models", "Discriminator.forward", lambda _, x: (x[(x[:, 1] == -1).all((1, 2)), 0, 0, 0] + 1) * 127.5),
    "mingpt": ("mingpt.model", "GPT.forward", lambda _, letters, *rest: letters[:, 0]),
    "rollouts": (
        "stable_baselines3.common.policies",
        "ActorCriticPolicy.evaluate_actions",
        lambda _, states, actions: states.double().sum(1) * 1e12,
    ),
    "flair": (
        "flair.models.sequence_tagger_model",
        "SequenceTagger._prepare_tensors",
        lambda _, sentences: [sentence[0].text for sentence in sentences],
    ),
    "lerobot": ("lerobot.policies.act.modeling_act", "ACT.forward", lambda _, batch: batch["index"]),
    "nnunet": (
        "nnunetv2.training.nnUNetTrainer.nnUNetTrainer",
        "nnUNetTrainer.train_step",
        lambda _, batch: batch["keys"],
    ),
    "yolo": (
        "ultralytics.nn.tasks",
        "BaseModel.loss",
        lambda _, batch, *rest: [Path(f).stem for f in batch["im_file"]],
    ),
}


keras_optimizers = []
rates_before_step = {}
"""Lightning computes its batch inside the step, where a factor on the script's own rate may apply."""


def rate_of(optimizer):
    return rates_before_step.get(id(optimizer), float(optimizer.param_groups[0].get("lr", 0)))


@contextmanager
def unseen():
    """Whoever follows the script's operations must not see the observer's."""
    torch = sys.modules["torch"]
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        yield


def flatten(parameters):
    torch = sys.modules["torch"]
    with unseen(), torch.no_grad():
        return torch._C.TensorBase.numpy(torch.cat([p.flatten().float() for p in parameters]))


@atexit.register
def save_weights():
    if initial_weights and os.environ.get("LOCAL_RANK", "0") == "0":
        numpy = sys.modules["numpy"]
        numpy.savez("weights", initial=numpy.concatenate([*initial_weights.values()]), final=flatten(initial_weights))


def begin_step(optimizer, *_):
    if not steps[id(optimizer)]:
        for p in (p for group in optimizer.param_groups for p in group["params"] if type(p).__name__ == "Parameter"):
            initial_weights.setdefault(p, flatten([p]))
    rates_before_step[id(optimizer)] = rate_of(optimizer)


def end_step(optimizer, *_):
    rates_before_step.pop(id(optimizer), None)
    steps.update([id(optimizer)])


def note_optimizer(optimizer, *_):
    if not optimizers:
        module = sys.modules["torch.optim.optimizer"]
        first = module.register_optimizer_step_pre_hook(begin_step)
        first.hooks_dict_ref().move_to_end(first.id, last=False)
        module.register_optimizer_step_post_hook(end_step)
    optimizers.append(optimizer)


def note(layer, samples):
    if len(samples) == 0:
        return
    rate = rate_of(optimizers[-1]) if optimizers else 0
    step = steps[id(optimizers[-1])] if optimizers else 0
    if keras_optimizers:
        rate, step = float(keras_optimizers[-1].learning_rate), int(keras_optimizers[-1].iterations)
    batch = {
        "process": os.getpid(),
        "rank": os.environ.get("LOCAL_RANK", "0"),
        "step": step,
        "rate": rate,
        "samples": [round(float(sample)) for sample in samples],
    }
    any_mode = os.environ["TALLY"] in ("latents", "litgpt")  # a frozen encoder; a loop that forgets model.train()
    trains = sys.modules["torch"].is_grad_enabled() and (any_mode or getattr(layer, "training", True))
    if backward_passes:
        append("repeated", batch)
    elif trains and os.environ["AWAITS_BACKWARD"]:
        append("computed", batch)
        await_backward(batch)
    else:
        append("trained" if trains else "evaluated", batch)
    while is_held():
        delay[0] = 0.3
        time.sleep(0.1)
    time.sleep(0.3 if step >= float(os.environ.get("SLOW_FROM", "inf")) else delay[0])


def append(name, batch):
    with open(name, "a") as file:
        file.write(json.dumps(batch) + "\n")


def await_backward(batch):
    autograd = sys.modules["torch.autograd"]

    def run_backward(*args, **kwargs):
        autograd._engine_run_backward = autograd.graph._engine_run_backward
        append("trained", batch)
        return autograd._engine_run_backward(*args, **kwargs)

    autograd._engine_run_backward = run_backward


def is_held():
    try:
        with open("hold") as hold, open("trained") as seen:
            return sum(len(json.loads(line)["samples"]) for line in seen) >= int(hold.read() or 0)
    except FileNotFoundError:
        return False


class Watcher:
    """Shows the arguments of a method to a function, from the import of its module on."""

    def __init__(self, module, method, see, afterward=lambda: None):
        self.module, self.method, self.see = module, method, see
        self.afterward = afterward

    def find_spec(self, name, path=None, target=None):
        if name != self.module:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        run = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (run(module), self.patch(module))
        return spec

    def patch(self, module):
        owner, name = self.method.split(".")
        method = getattr(getattr(module, owner), name)

        @functools.wraps(method)
        def watched(*args, **kwargs):
            self.see(*args)
            try:
                return method(*args, **kwargs)
            finally:
                self.afterward()

        setattr(getattr(module, owner), name, watched)


def observe(layer, *args):
    """A call without values computes nothing."""
    torch = sys.modules["torch"]
    if any(torch.is_tensor(x) and (x.is_meta or hasattr(x, "fake_mode")) for x in args):
        return
    with unseen():
        note(layer, read(layer, *args))


gc.set_threshold(50_000)  # (these tiny trainings consist mostly of imports, which full collections slow down)
*place, read = PLACES[os.environ["TALLY"]]
sys.meta_path[:0] = [
    Watcher(*place, observe),
    Watcher("torch._tensor", "Tensor.backward", lambda *_: backward_passes.append(None), backward_passes.pop),
    Watcher("torch.optim.optimizer", "Optimizer.__init__", note_optimizer),
    Watcher("keras.src.optimizers.base_optimizer", "BaseOptimizer.build", lambda one, *_: keras_optimizers.append(one)),
]
