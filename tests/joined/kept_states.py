"""The ways in which loops keep what they compute from their weights, outside of any module."""

import copy

import torch
from torch.nn.utils import parameters_to_vector


class Habit:
    def __init__(self, model):
        self.model = model

    def after_step(self):
        pass

    def after_evaluation(self, is_best):
        pass

    def report(self):
        """Return the tensors that the script ends with."""
        return self.kept


class AverageInPlace(Habit):
    """As in torch_ema and diffusers."""

    def __init__(self, model):
        super().__init__(model)
        self.kept = [p.detach().clone() for p in model.parameters()]

    @torch.no_grad()
    def after_step(self):
        for mean, p in zip(self.kept, self.model.parameters(), strict=True):
            mean.sub_(0.1 * (mean - p))


class AverageThroughData(Habit):
    def __init__(self, model):
        super().__init__(model)
        self.kept = copy.deepcopy(list(model.parameters()))
        self.weights = [p.data for p in model.parameters()]

    def after_step(self):
        for mean, p in zip(self.kept, self.weights, strict=True):
            mean.data.mul_(0.9).add_(p, alpha=0.1)


class AverageOfState(Habit):
    """Each update makes new tensors, and only every third step has one."""

    def __init__(self, model):
        super().__init__(model)
        self.kept = {key: x.clone() for key, x in model.state_dict().items()}
        self.steps = 0

    def after_step(self):
        self.steps += 1
        if self.steps % 3 == 0:
            self.kept = {key: 0.8 * self.kept[key] + 0.2 * x for key, x in self.model.state_dict().items()}


class AverageInViews(Habit):
    """It begins late, in views of one buffer."""

    def __init__(self, model):
        super().__init__(model)
        self.weights = list(model.parameters())
        self.kept = torch.zeros(sum(p.numel() for p in self.weights))
        self.steps = 0

    @torch.no_grad()
    def after_step(self):
        self.steps += 1
        if self.steps > 15:
            parts = self.kept.split([p.numel() for p in self.weights])
            torch._foreach_lerp_(list(parts), [p.view(-1) for p in self.weights], 0.1)


class BestParameters(Habit):
    kept = None

    def after_evaluation(self, is_best):
        if is_best:
            self.kept = copy.deepcopy(dict(self.model.named_parameters()))


class Snapshots(Habit):
    def __init__(self, model):
        super().__init__(model)
        self.kept = []

    def after_evaluation(self, is_best):
        self.kept.append(parameters_to_vector(self.model.parameters()).detach())


class Lookahead(AverageInPlace):
    """It also edits the weights, so the training depends on it."""

    @torch.no_grad()
    def after_step(self):
        for slow, p in zip(self.kept, self.model.parameters(), strict=True):
            p.lerp_(slow.lerp_(p, 0.5), 0.1)


class Importance(Habit):
    """It reads the gradients after their update, as synaptic intelligence does."""

    def __init__(self, model):
        super().__init__(model)
        self.kept = [torch.zeros(p.shape) for p in model.parameters()]

    def after_step(self):
        for total, p in zip(self.kept, self.model.parameters(), strict=True):
            if p.grad is not None:
                total.addcmul_(p.grad, p.grad)


OF_CALLBACKS = [AverageInPlace, AverageThroughData, AverageOfState, AverageInViews, BestParameters, Snapshots]
HABITS = {kind.__name__: kind for kind in (*OF_CALLBACKS, Lookahead, Importance)}


class Habits:
    """Those with these names."""

    def __init__(self, names, model):
        self.habits = [HABITS[name](model) for name in names]

    def after_step(self):
        for habit in self.habits:
            habit.after_step()

    def after_evaluation(self, is_best):
        for habit in self.habits:
            habit.after_evaluation(is_best)

    def report(self):
        return [habit.report() for habit in self.habits]
